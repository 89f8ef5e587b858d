# yaml-language-server: $schema=../schema.json
# Server momentum, Muon or reweighting on a second real fleet? The task of real-fleet, with the availability of Skype's peers.
#
#   fedsim data get cifar10
#   fedsim data get skype
#   fedsim reproduce fleet-skype

name: fleet-skype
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

client: {local_steps: 5, batch_size: 16, lr: 0.05, clip_norm: 10, schedule: {kind: cosine, rounds: 1000}}

participation:
  kind: trace
  dataset: skype
  assign: random
  between: [86400, 2160000]
  offset_s: random
  round_s: 1800
  select: {how: uniform, size: 10}

across:
  tie:
    - {name: tie 0, participation: {tie: 0}}
    - {name: tie 1, participation: {tie: 1}}

server: {average_rounds: 100}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: null}}
  - {name: FedAvgM, strategy: {name: fedavgm}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent}}
  - {name: FedAvg with Muon, strategy: {name: fedavg_muon}}
  - {name: FedStale-recent with Muon, strategy: {name: fedstale_recent, server_optimizer: {kind: muon}}}

tune:
  search: climb
  budget: auto
  momentum: true
  trials: {validation: 0.1, evaluate.clients: null, evaluate.update_variance: false}

evaluate: {every: 20, clients: all}

engine: {kind: auto, nodes: 1}

card:
  title: Five strategies on CIFAR-10 and Skype's peers, without and with a tie
  source: {paper: "fedsim's own benchmark, with the log of Guha, Daswani and Jain, IPTPS 2006"}
  ours:
    - >-
      All methods: each client follows the log of one peer, from a random start. With a tie of 1, those that are online least
      go to the clients that hold certain classes, and each seed draws these classes anew
    - "All methods: a round begins every half hour. The log's first day is left out, and so is its frozen end after day 25"
    - >-
      All methods: clients count equally, clip their gradients at a norm of 10, and decay their rate along a cosine. A
      selected client replies even if it leaves during the round
    - >-
      FedAvg: it has no server momentum. Every other method with a server tunes its own, and may choose none
    - >-
      All methods: they are tuned and ranked by their average model over 100 rounds. A pilot ran FedAvgM and FedStale-recent
      on this task with both ties, but on none of this card's seeds
    - >-
      Muon: its two entries were added when the others' results were known, and `shrink` is not tuned. A pilot ran both
      with a tie, but with crop and flip
  seeds: 10
  intervals: simultaneous
  last: 5
  columns: [test_accuracy, latest_test_accuracy, client_accuracy_p1]
  claims:
    - {says: FedAvgM beats FedAvg, of: FedAvgM, above: FedAvg}
    - {says: FedStale-recent beats FedAvg, of: FedStale-recent, above: FedAvg}
    - {says: FedStale-recent beats FedAvgM, of: FedStale-recent, above: FedAvgM}
    - {says: FedAvg with Muon beats FedAvgM, of: FedAvg with Muon, above: FedAvgM}
    - {says: Muon improves FedStale-recent, of: FedStale-recent with Muon, above: FedStale-recent}
  hours: {full: 2.2, quick: 0.03}
  quick: {rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1, tune.budget: 2}
