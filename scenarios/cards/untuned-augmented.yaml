# yaml-language-server: $schema=../schema.json
# Does one untuned run with `fixed_muon` match the tuned methods of fleet-augmented? untuned.md has the protocol.
#
#   fedsim reproduce untuned-augmented

extends: fleet-augmented.yaml
name: untuned-augmented

client: {lr: 0.01, clip_norm: 10, schedule: null}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: {kind: fixed_muon}}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent, server_optimizer: {kind: fixed_muon}}}

tune: null

evaluate: {clients: null, update_variance: false}

card:
  title: Two rules with Muon of fixed length and no tuning, on augmented CIFAR-10
  ours:
    - "Both rules: the clients' rate is a constant 0.01, and the result is the average model over a tenth of the rounds"
    - "Both rules: `fixed_muon` was developed on this data and model"
  seeds: 3
  columns: [test_accuracy]
  claims:
    - {says: FedStale-recent beats FedAvg, of: FedStale-recent, above: FedAvg}
  hours: {full: 0.08, quick: 0.01}
  quick: {rounds: 16, card.seeds: 2, card.last: 1}
