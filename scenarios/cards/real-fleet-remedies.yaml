# yaml-language-server: $schema=../schema.json
# Which part of fedstale_recent helps on real phones? All rows have the rates that real-fleet chose for it.
#
#   fedsim data get cifar10
#   fedsim data get phones
#   fedsim reproduce real-fleet-remedies

name: real-fleet-remedies
seed: 21
rounds: 1000

data:
  dataset: cifar10
  order: content
  clients: 100
  partition: {kind: label_shares, alpha: 0.1}
  test_per_client: 0.1
  normalise: {mean: [0.4914, 0.4822, 0.4465], std: [0.2023, 0.1994, 0.2010]}

model: {name: lenet, padded: false, init: torch}

client: {local_steps: 5, batch_size: 16, lr: 0.05, clip_norm: 10, schedule: {kind: cosine, rounds: 1000}}

participation:
  kind: trace
  dataset: phones
  assign: random
  between: [86400, 432000]
  offset_s: random
  round_s: 300
  select: {how: uniform, size: 10}

server: {average_rounds: 100}

compare:
  - {name: FedStale-recent, strategy: {name: fedstale_recent, server_lr: 2}}
  - {name: Weights only, strategy: {name: fedstale_recent, server_lr: 2, beta: 0}}
  - {name: Recent updates only, strategy: {name: fedstale_recent, server_lr: 2, beta: 1, cutoff: 1}}

evaluate: {every: 20, clients: all}

engine: {kind: auto, nodes: 1}

card:
  title: The two parts of FedStale-recent on CIFAR-10, with the availability of real phones
  source: {paper: "fedsim's own benchmark, with the phones of FLASH (Yang et al., WWW 2021), as converted by dhruvsgarg/flame"}
  ours:
    - >-
      All methods: they have the task, the phones and the seeds of real-fleet, and the rates that it chose for
      FedStale-recent. The other two rows are not tuned
    - "Weights only: `beta: 0` stores nothing, and is FedAU divided by the sum of its weights"
    - "Recent updates only: `beta: 1, cutoff: 1` is FedVARP among the clients of the last ten rounds"
  seeds: 10
  intervals: simultaneous
  last: 5
  columns: [test_accuracy, latest_test_accuracy, client_accuracy_p1, bytes_sent]
  claims:
    - {says: The weights alone are within one point, of: Weights only, within: FedStale-recent, by: 0.01}
    - {says: Recent updates add to the weights, of: FedStale-recent, above: Weights only}
    - {says: The weights add to recent updates, of: FedStale-recent, above: Recent updates only}
  hours: {full: 0.4, quick: 0.01}
  quick: {rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1}
