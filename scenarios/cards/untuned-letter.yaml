# yaml-language-server: $schema=../schema.json
# Does one untuned run with `fixed_muon` match the tuned methods of fleet-letter? untuned.md has the protocol.
#
#   fedsim data get letter
#   fedsim data get phones
#   fedsim data get skype
#   fedsim reproduce untuned-letter

name: untuned-letter
seed: 31
rounds: 400

data:
  dataset: letter
  clients: 100
  partition: {kind: label_shares, alpha: 0.1}
  test_per_client: 0.1
  normalise: channel
  test_split_seed: 31  # The tuned study drew this split for all seeds.

model: {name: mlp, hidden: [64]}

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
  fleet:
    - {name: phones, participation: {dataset: phones}}
    - {name: Skype, participation: {dataset: skype, between: [86400, 2160000], round_s: 1800}}
  tie:
    - {name: tie 0, participation: {tie: 0}}
    - {name: tie 1, participation: {tie: 1}}

server: {average_rounds: 40}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: {kind: fixed_muon}}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent, server_optimizer: {kind: fixed_muon}}}

evaluate: {every: 10, update_variance: false}

engine: {kind: auto, nodes: 1}

card:
  title: Two rules with Muon of fixed length and no tuning, on a table of letters
  source: {paper: "fedsim's own benchmark, with the logs of FLASH (Yang et al., WWW 2021) and of Guha, Daswani and Jain, IPTPS 2006"}
  ours:
    - "Both rules: the clients' rate is a constant 0.01, and the result is the average model over a tenth of the rounds"
    - "Both rules: `fixed_muon` was developed on this data and model"
  seeds: 10
  last: 5
  columns: [test_accuracy]
  claims:
    - {says: FedStale-recent beats FedAvg, of: FedStale-recent, above: FedAvg}
  hours: {full: 0.03, quick: 0.01}
  quick: {rounds: 16, card.seeds: 2, card.last: 1}
