# yaml-language-server: $schema=../schema.json
# Is gossip still ahead if its rivals are averaged too? The settings that rare-clients chose under `long absences`.
#
#   fedsim data get cifar10
#   fedsim reproduce rare-clients-average

name: rare-clients-average
seed: 11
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

compare:
  - {name: Gossip with balance, strategy: {name: gossip, preset: rare, evaluate_nodes: 3}}
  - name: FedAvg with average
    strategy: {name: fedavg, server_lr: 4}
    client: {lr: 0.025}
    server: {average_rounds: 100}
  - {name: FedAU with average, strategy: {name: fedau, server_lr: 2, cutoff: 50}, server: {average_rounds: 100}}

# The setting keeps its name, so that gossip's records of rare-clients can replace its runs here.
across:
  availability:
    - name: long absences
      participation:
        kind: markov
        probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}
        activation: 0.01

evaluate: {every: 20, clients: all}

engine: {kind: auto, nodes: 1}

card:
  title: Gossip against the average models of FedAvg and FedAU, on CIFAR-10 with long absences
  source: {paper: "fedsim's own benchmark, with the law for participation of Wang and Ji, ICLR 2024"}
  ours:
    - >-
      All methods: they keep the settings and the seeds of rare-clients, whose results were known. FedAvg and FedAU were
      tuned there for their latest model, and gossip for its mean model
    - "FedAvg and FedAU: a pilot on the seeds 1 and 2 tried averages over 20 and 100 rounds, and chose 100"
  seeds: 10
  intervals: simultaneous
  last: 5
  columns: [test_accuracy, latest_test_accuracy, client_accuracy_p1, node_accuracy_mean, bytes_sent]
  claims:
    - {says: Gossip beats FedAvg's average model, of: Gossip with balance, above: FedAvg with average}
    - {says: Gossip beats FedAU's average model, of: Gossip with balance, above: FedAU with average}
  tuned_in: rare-clients
  hours: {full: 0.5, quick: 0.01}
  quick: {rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1}
