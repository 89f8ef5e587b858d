# yaml-language-server: $schema=../schema.json
# Does one untuned run with `fixed_muon` match the tuned methods of fleet-phones? untuned.md has the protocol.
#
#   fedsim data get cifar10
#   fedsim data get phones
#   fedsim reproduce untuned-phones

name: untuned-phones
seed: 31
rounds: 1000

data:
  dataset: cifar10
  order: content
  clients: 100
  partition: {kind: label_shares, alpha: 0.1}
  test_per_client: 0.1
  normalise: {mean: [0.4914, 0.4822, 0.4465], std: [0.2023, 0.1994, 0.2010]}

model: {name: lenet, padded: false, init: torch}

client: {local_steps: 5, batch_size: 16, lr: 0.01, clip_norm: 10}

participation:
  kind: trace
  dataset: phones
  assign: random
  between: [86400, 432000]
  offset_s: random
  round_s: 300
  select: {how: uniform, size: 10}

across:
  tie:
    - {name: tie 0, participation: {tie: 0}}
    - {name: tie 1, participation: {tie: 1}}

server: {average_rounds: 100}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: {kind: fixed_muon}}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent, server_optimizer: {kind: fixed_muon}}}

evaluate: {every: 20, update_variance: false}

engine: {kind: auto, nodes: 1}

card:
  title: Two rules with Muon of fixed length and no tuning, on CIFAR-10 and real phones
  source: {paper: "fedsim's own benchmark, with the phones of FLASH (Yang et al., WWW 2021), as converted by dhruvsgarg/flame"}
  ours:
    - "Both rules: the clients' rate is a constant 0.01, and the result is the average model over a tenth of the rounds"
    - "Both rules: `fixed_muon` was developed on this data and model"
  seeds: 3
  last: 5
  columns: [test_accuracy]
  claims:
    - {says: FedStale-recent beats FedAvg, of: FedStale-recent, above: FedAvg}
  hours: {full: 0.08, quick: 0.01}
  quick: {rounds: 16, card.seeds: 2, card.last: 1}
