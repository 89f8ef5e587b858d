# yaml-language-server: $schema=../schema.json
# Server momentum, Muon or reweighting on a table instead of images? Both real fleets, without and with a tie.
#
#   fedsim data get letter
#   fedsim data get phones
#   fedsim data get skype
#   fedsim reproduce fleet-letter

name: fleet-letter
seed: 31
rounds: 400

data:
  dataset: letter
  clients: 100
  partition: {kind: label_shares, alpha: 0.1}
  test_per_client: 0.1
  normalise: channel

model: {name: mlp, hidden: [64]}

client: {local_steps: 5, batch_size: 16, lr: 0.2, clip_norm: 10, schedule: {kind: cosine, rounds: 400}}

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
    - {name: phones, participation: {dataset: phones}}
    - {name: Skype, participation: {dataset: skype, between: [86400, 2160000], round_s: 1800}}
  tie:
    - {name: tie 0, participation: {tie: 0}}
    - {name: tie 1, participation: {tie: 1}}

server: {average_rounds: 40}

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

evaluate: {every: 10, clients: all}

engine: {kind: auto, nodes: 1}

card:
  title: Five strategies on a table of letters and two real fleets, without and with a tie
  source: {paper: "fedsim's own benchmark, with the logs of FLASH (Yang et al., WWW 2021) and of Guha, Daswani and Jain, IPTPS 2006"}
  ours:
    - >-
      All methods: each client follows the log of one device, from a random start. With a tie of 1, those that are online least
      go to the clients that hold certain classes, and each seed draws these classes anew
    - >-
      All methods: clients count equally, clip their gradients at a norm of 10, and decay their rate along a cosine. A
      selected client replies even if it leaves during the round
    - >-
      FedAvg: it has no server momentum. Every other method with a server tunes its own, and may choose none
    - >-
      All methods: they are tuned and ranked by their average model over 40 rounds. A pilot ran the first three on these letters
      with Skype's peers and both ties, without tuning the momentum
    - >-
      Muon: its two entries were added when the others' results were known, and `shrink` is not tuned. A pilot ran FedAvg
      with Muon on the phones without a tie, and on Skype with one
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
  hours: {full: 0.3, quick: 0.03}
  quick: {rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1, tune.budget: 2}
