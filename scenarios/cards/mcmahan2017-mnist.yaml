# yaml-language-server: $schema=../schema.json
# Tables 1 and 4 of the FedAvg paper (McMahan et al., AISTATS 2017): the rounds that a two-layer network needs to reach 97% on
# MNIST, with 10 of 100 clients per round, one local epoch and batches of 10 or 50.
#
#   fedsim data get mnist
#   fedsim reproduce mcmahan2017-mnist

name: mcmahan2017-mnist
seed: 1
rounds: 1500

data: {dataset: mnist, clients: 100, partition: {kind: iid}}

model: {name: mlp, hidden: [200, 200]}

client: {local_epochs: 1, batch_size: 10, lr: 0.1}

participation: {kind: uniform, size: 10}

strategy: {name: fedavg, weights: examples}

compare:
  - {name: iid, strategy: {name: fedavg, weights: examples}}
  - {name: two shards, data.partition: {kind: shards, per_client: 2}}
  - {name: "iid, B = 50", client.batch_size: 50}
  - {name: "two shards, B = 50", client.batch_size: 50, data.partition: {kind: shards, per_client: 2}}

evaluate: {every: 1}

stop: {metric: test_accuracy, target: 0.97}

card:
  title: FedAvg on MNIST, rounds to 97% against the published counts
  source:
    paper: >-
      McMahan, Moore, Ramage, Hampson, Agüera y Arcas, "Communication-Efficient Learning of Deep Networks from
      Decentralized Data", AISTATS 2017, arXiv 1602.05629
  ours:
    - >-
      the paper takes the best of 11 to 13 learning rates and does not name it. Each entry tries four, and takes the one
      with the best validation accuracy in rounds 91 to 100
    - the paper's two tables differ by 25% on one cell, so a count is met if fedsim needs at most as many rounds
    - the weights are initialized as by Glorot and Bengio, and pixels are scaled to [0, 1]
  seeds: 3
  target: {metric: test_accuracy, value: 0.97}
  last: 10
  tune:
    search: pattern
    grid: {client.lr: [0.0464, 0.1, 0.215, 0.464]}
    trials: {validation: 0.1, rounds: 100}
  published:
    - {of: iid, metric: rounds_to_target, value: 87, tolerance: 0, at_most: true, where: "Table 1, 2NN, C = 0.1, B = 10"}
    - {of: two shards, metric: rounds_to_target, value: 664, tolerance: 0, at_most: true, where: "Table 1, 2NN, C = 0.1, B = 10"}
    - {of: "iid, B = 50", metric: rounds_to_target, value: 144, tolerance: 0, at_most: true, where: "Table 4, E = 1"}
    - {of: "two shards, B = 50", metric: rounds_to_target, value: 1183, tolerance: 0, at_most: true, where: "Table 4, E = 1"}
  claims:
    - {says: IID data needs at most the published 87 rounds, metric: rounds_to_target, of: iid, below: 87}
    - says: two shards per client need at most the published 664 rounds
      metric: rounds_to_target
      of: two shards
      below: 664
    - {says: IID batches of 50 need at most 144 rounds, metric: rounds_to_target, of: "iid, B = 50", below: 144}
    - {says: two shards in batches of 50 need at most 1183 rounds, metric: rounds_to_target, of: "two shards, B = 50", below: 1183}
  hours: {full: 0.09, quick: 0.03}
  quick: {rounds: 60, card.seeds: 2, card.tune: null}
