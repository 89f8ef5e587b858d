# yaml-language-server: $schema=../schema.json
# Does Muon on the server also help a recurrent network? Shakespeare's roles predict their next character, on real phones.
#
#   fedsim data get shakespeare
#   fedsim data get phones
#   fedsim reproduce fleet-text

name: fleet-text
seed: 61
rounds: 300

data: {dataset: shakespeare, clients: 100, min_characters: 2000, window: 40}

model: {name: gru, embedding: 8, hidden: 64, padding: none}

client: {local_steps: 5, batch_size: 16, lr: 1.0, clip_norm: 10, schedule: {kind: cosine, rounds: 300}}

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
  - {name: FedAvgM, strategy: {name: fedavgm}}
  - {name: FedAdam, strategy: {name: fedadam}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent}}
  - {name: FedAvg with Muon, strategy: {name: fedavg_muon}}
  - {name: FedStale-recent with Muon, strategy: {name: fedstale_recent, server_optimizer: {kind: muon}}}

tune:
  search: careful
  budget: auto
  momentum: true
  trials: {validation: 0.1, evaluate.update_variance: false}

evaluate: {every: 10}

engine: {kind: auto, nodes: 1}

card:
  title: Muon, momentum and Adam on the server, for a GRU on Shakespeare's roles and real phones
  source: {paper: "fedsim's own benchmark, with the phones of FLASH (Yang et al., WWW 2021), as converted by dhruvsgarg/flame"}
  ours:
    - >-
      All methods: each seed draws 100 roles with at least 2,000 characters. Each follows the log of one phone, from a random
      start, and the last fifth of its text is test data
    - >-
      All methods: clients count equally, clip their gradients at a norm of 10, and decay their rate along a cosine. A
      selected client replies even if it leaves during the round
    - >-
      All methods: they are tuned and ranked by their average model over 30 rounds. FedAdam tunes `tau`, and every other method
      its momentum
    - "Muon: `shrink` is not tuned. A pilot ran FedAvgM and Muon on a shorter task of this kind, on none of this card's seeds"
  seeds: 10
  intervals: simultaneous
  last: 5
  columns: [test_accuracy, latest_test_accuracy]
  claims:
    - {says: FedAvg with Muon beats FedAvgM, of: FedAvg with Muon, above: FedAvgM}
    - {says: FedAvg with Muon beats FedAdam, of: FedAvg with Muon, above: FedAdam}
    - {says: Muon improves FedStale-recent, of: FedStale-recent with Muon, above: FedStale-recent}
  hours: {full: 1.5, quick: 0.03}
  quick: {rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1, tune.budget: 2}
