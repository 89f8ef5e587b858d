# yaml-language-server: $schema=../schema.json
# Does Muon on the server beat momentum and Adam, if all are tuned alike? The task of fleet-phones, with crop and flip.
#
#   fedsim data get cifar10
#   fedsim data get phones
#   fedsim data get skype
#   fedsim reproduce fleet-augmented

name: fleet-augmented
seed: 61
rounds: 1000

data:
  dataset: cifar10
  order: content
  clients: 100
  partition: {kind: label_shares, alpha: 0.1}
  test_per_client: 0.1
  normalise: {mean: [0.4914, 0.4822, 0.4465], std: [0.2023, 0.1994, 0.2010]}

model: {name: lenet, padded: false, init: torch}

client:
  local_steps: 5
  batch_size: 16
  lr: 0.05
  clip_norm: 10
  schedule: {kind: cosine, rounds: 1000}
  augment: [crop, flip]

participation:
  kind: trace
  dataset: phones
  assign: random
  between: [86400, 432000]
  offset_s: random
  round_s: 300
  select: {how: uniform, size: 10}

across:
  fleet:
    - {name: "phones, tie 0", participation: {tie: 0}}
    - {name: "Skype, tie 1", participation: {dataset: skype, between: [86400, 2160000], round_s: 1800, tie: 1}}

server: {average_rounds: 100}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: null}}
  - {name: FedAvgM, strategy: {name: fedavgm}}
  - {name: FedAdam, strategy: {name: fedadam}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent}}
  - {name: FedAvg with Muon, strategy: {name: fedavg_muon}}
  - {name: FedStale-recent with Muon, strategy: {name: fedstale_recent, server_optimizer: {kind: muon}}}

tune:
  search: careful
  budget: auto
  momentum: true
  trials: {validation: 0.1, evaluate.clients: null, evaluate.update_variance: false}

evaluate: {every: 20, clients: all}

engine: {kind: auto, nodes: 1}

card:
  title: Muon, momentum and Adam on the server, on augmented CIFAR-10 and two real fleets
  source: {paper: "fedsim's own benchmark, with the logs of FLASH (Yang et al., WWW 2021) and of Guha, Daswani and Jain, IPTPS 2006"}
  ours:
    - >-
      All methods: each client follows the log of one device, from a random start. With a tie of 1, those that are online least
      go to the clients that hold certain classes, and each seed draws these classes anew
    - >-
      All methods: clients count equally, clip their gradients at a norm of 10, and decay their rate along a cosine. A
      selected client replies even if it leaves during the round
    - >-
      All methods: they are tuned and ranked by their average model over 100 rounds. FedAvg has no server momentum, FedAdam
      tunes `tau`, and every other method tunes its momentum
    - >-
      Muon: `shrink` is not tuned. Its default was chosen by test accuracy in a pilot on these images and the phones, on none
      of this card's seeds
  seeds: 10
  intervals: simultaneous
  last: 5
  columns: [test_accuracy, latest_test_accuracy, client_accuracy_p1]
  claims:
    - {says: FedAvgM beats FedAvg, of: FedAvgM, above: FedAvg}
    - {says: FedAvg with Muon beats FedAvgM, of: FedAvg with Muon, above: FedAvgM}
    - {says: FedAvg with Muon beats FedAdam, of: FedAvg with Muon, above: FedAdam}
    - {says: Muon improves FedStale-recent, of: FedStale-recent with Muon, above: FedStale-recent}
  hours: {full: 4, quick: 0.05}
  quick: {rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1, tune.budget: 2}
