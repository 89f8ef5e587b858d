# yaml-language-server: $schema=../schema.json
# Does a correction pay more in a longer run? The settings that rare-clients-fashion chose under `unequal`, for a
# quarter and four times its length.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce rare-clients-length

name: rare-clients-length
seed: 11
rounds: 1000

data:
  dataset: fashion-mnist
  order: content
  clients: 100
  partition: {kind: label_shares, alpha: 0.1}
  test_per_client: 0.1
  normalise: {mean: [0.2860], std: [0.3530]}

model: {name: mlp, hidden: [128], init: torch}

client: {local_steps: 5, batch_size: 16, clip_norm: 10, schedule: {kind: cosine, rounds: 1000}}

participation: {kind: bernoulli, probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_lr: 2}, client: {lr: 0.1}}
  - {name: FedVARP, strategy: {name: fedvarp}, client: {lr: 0.2}}
  - name: FedStale
    strategy: {name: fedstale, beta: 0.25, probabilities: estimated, cutoff: 50}
    client: {lr: 0.2}
    memory: {of: gradient}
  - {name: FedAU, strategy: {name: fedau, server_lr: 2, cutoff: 50}, client: {lr: 0.1}}

across:
  series:
    - {name: unequal, rounds: 1000}
    - {name: 250 rounds, rounds: 250, client.schedule.rounds: 250, evaluate.every: 5}
    - {name: 4000 rounds, rounds: 4000, client.schedule.rounds: 4000, evaluate.every: 80}

evaluate: {every: 20, clients: all}

engine: {kind: auto, nodes: 1}

card:
  title: Corrections for rare clients in shorter and longer runs, on Fashion-MNIST
  source: {paper: "fedsim's own benchmark, with the law for participation of Wang and Ji, ICLR 2024"}
  ours:
    - the methods keep the settings that rare-clients-fashion chose under unequal availability, and are not tuned again
  seeds: 5
  intervals: simultaneous
  last: 5
  columns: [test_accuracy, client_accuracy_p1, sampling_variance]
  claims:
    - {says: FedVARP beats FedAvg, of: FedVARP, above: FedAvg}
    - {says: FedStale beats FedAvg, of: FedStale, above: FedAvg}
    - {says: FedAU beats FedAvg, of: FedAU, above: FedAvg}
  tuned_in: rare-clients-fashion
  hours: {full: 0.2, quick: 0.01}
  quick: {across: null, rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1}
