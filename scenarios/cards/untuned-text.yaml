# yaml-language-server: $schema=../schema.json
# Does one untuned run with `fixed_muon` match the tuned methods of fleet-text? untuned.md has the protocol.
#
#   fedsim data get shakespeare
#   fedsim data get phones
#   fedsim reproduce untuned-text

name: untuned-text
seed: 61
rounds: 300

data: {dataset: shakespeare, clients: 100, min_characters: 2000, window: 40}

model: {name: gru, embedding: 8, hidden: 64, padding: none}

client: {local_steps: 5, batch_size: 16, lr: 0.01, clip_norm: 10}

participation:
  kind: trace
  dataset: phones
  assign: random
  between: [86400, 432000]
  offset_s: random
  round_s: 300
  select: {how: uniform, size: 10}

server: {average_rounds: 30}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: {kind: fixed_muon}}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent, server_optimizer: {kind: fixed_muon}}}

evaluate: {every: 10, update_variance: false}

engine: {kind: auto, nodes: 1}

card:
  title: Two rules with Muon of fixed length and no tuning, on a GRU on Shakespeare's roles
  source: {paper: "fedsim's own benchmark, with the phones of FLASH (Yang et al., WWW 2021), as converted by dhruvsgarg/flame"}
  ours:
    - "Both rules: the clients' rate is a constant 0.01, and the result is the average model over a tenth of the rounds"
    - "Both rules: `fixed_muon` was developed on this data and model"
  seeds: 3
  last: 5
  columns: [test_accuracy]
  claims:
    - {says: FedStale-recent beats FedAvg, of: FedStale-recent, above: FedAvg}
  hours: {full: 0.03, quick: 0.01}
  quick: {rounds: 16, card.seeds: 2, card.last: 1}
