# yaml-language-server: $schema=../schema.json
# Table 1 of the FedAvg paper (McMahan et al., AISTATS 2017): the rounds that a two-layer network needs to reach 97% on
# MNIST, with 10 of 100 clients per round, one local epoch and batches of 10.
#
#   fedsim data get mnist
#   fedsim reproduce mcmahan2017-mnist

name: mcmahan2017-mnist
seed: 1
rounds: 1000

data: {dataset: mnist, clients: 100, partition: {kind: iid}}

model: {name: mlp, hidden: [200, 200]}

client: {local_epochs: 1, batch_size: 10, lr: 0.1}

participation: {kind: uniform, size: 10}

strategy: {name: fedavg, weights: examples}

compare:
  - {name: iid, strategy: {name: fedavg, weights: examples}}
  - {name: two shards, data.partition: {kind: shards, per_client: 2}}

evaluate: {every: 1}

stop: {metric: test_accuracy, target: 0.97}

card:
  title: FedAvg on MNIST, rounds to 97% against the published counts
  source:
    paper: >-
      McMahan, Moore, Ramage, Hampson, Agüera y Arcas, "Communication-Efficient Learning of Deep Networks from
      Decentralized Data", AISTATS 2017, arXiv 1602.05629
  ours:
    - the learning rate is 0.1 in both settings; the paper tunes it for each setting
    - the weights are initialized as by Glorot and Bengio, and pixels are scaled to [0, 1]
  seeds: 3
  target: {metric: test_accuracy, value: 0.97}
  published:
    - {of: iid, metric: rounds_to_target, value: 87, where: "Table 1, 2NN, C = 0.1, B = 10"}
    - {of: two shards, metric: rounds_to_target, value: 664, where: "Table 1, 2NN, C = 0.1, B = 10"}
  claims:
    - {says: IID data needs at most the published 87 rounds, metric: rounds_to_target, of: iid, below: 87}
    - says: two shards per client need at most the published 664 rounds
      metric: rounds_to_target
      of: two shards
      below: 664
  hours: {full: 0.1, quick: 0.01}
  quick: {rounds: 60, card.seeds: 2}
