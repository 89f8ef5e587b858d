# yaml-language-server: $schema=../schema.json
# Which part of fedstale_recent helps on real phones? All methods have the rates that real-fleet chose for it.
#
#   fedsim data get cifar10
#   fedsim data get phones
#   fedsim reproduce real-fleet-remedies

extends: real-fleet.yaml
name: real-fleet-remedies

# The chosen rates are 0.05 for the clients and 1 for the server, which real-fleet also starts from.
compare:
  - {name: FedStale-recent, strategy: {name: fedstale_recent}}
  - {name: Weights only, strategy: {name: fedstale_recent, beta: 0}}
  - {name: Recent updates only, strategy: {name: fedstale_recent, beta: 1, cutoff: 1}}
  - {name: FedAvg, strategy: {name: fedavg}}
  - {name: FedStale, strategy: {name: fedstale, beta: 0.5, probabilities: estimated, cutoff: 50}, memory: {of: gradient}}
  - {name: FedAU, strategy: {name: fedau}}

tune: null

card:
  title: The two parts of FedStale-recent on CIFAR-10, with the availability of real phones
  ours:
    - >-
      All methods: they have the task, the phones and the seeds of real-fleet, and the rates that it chose for
      FedStale-recent. The other methods are not tuned, so this card does not rank them
    - "Weights only: `beta: 0` stores nothing, and is FedAU divided by the sum of its weights"
    - "Recent updates only: `beta: 1, cutoff: 1` is FedVARP among the clients of the last ten rounds"
    - "FedStale: it has the `beta` and the `cutoff` of FedStale-recent"
  columns: [test_accuracy, latest_test_accuracy, client_accuracy_p1, bytes_sent]
  claims:
    - {says: Recent updates add to the weights, of: FedStale-recent, above: Weights only}
    - {says: The weights add to recent updates, of: FedStale-recent, above: Recent updates only}
    - {says: Dividing by the sum of the weights helps FedAU, of: Weights only, above: FedAU}
    - {says: Both changes together help FedStale, of: FedStale-recent, above: FedStale}
  hours: {full: 0.9, quick: 0.02}
  quick: {tune: null}
