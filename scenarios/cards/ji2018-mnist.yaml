# yaml-language-server: $schema=../schema.json
# The IID results of github.com/shaoxiongji/federated-learning, a widely used PyTorch implementation of FedAvg.
#
#   fedsim data get mnist
#   fedsim reproduce ji2018-mnist

name: ji2018-mnist
seed: 1
rounds: 50

data: {dataset: mnist, clients: 100, partition: {kind: iid}, normalize: {mean: [0.1307], std: [0.3081]}}

model: {name: mlp_dropout, hidden: [200], dropout: 0.5, init: torch}

client: {local_epochs: 5, batch_size: 10, lr: 0.01, momentum: 0.5}

participation: {kind: uniform, size: 10}

strategy: {name: fedavg}

compare:
  - {name: fedavg}

evaluate: {every: 5}

card:
  title: FedAvg on MNIST with dropout, against the accuracies of a reference implementation
  source:
    paper: Ji, "A PyTorch Implementation of Federated Learning", 2018, doi 10.5281/zenodo.4321561
    code: github.com/shaoxiongji/federated-learning (README.md, main_fed.py, models, utils)
    commit: 5a9da1a
  ours:
    - the published accuracies have no uncertainty; the tolerance of half a percentage point is our choice
  seeds: 3
  published:
    - {of: fedavg, value: 0.9457, at: 10, where: "README, Table 1, MLP, IID"}
    - {of: fedavg, value: 0.9721, at: 50, where: "README, Table 2, MLP, IID"}
  claims:
    - {says: the accuracy after 10 rounds is the published 94.57%, of: fedavg, at: 10, within: 0.9457, by: 0.005}
    - {says: the accuracy after 50 rounds is the published 97.21%, of: fedavg, at: 50, within: 0.9721, by: 0.005}
  hours: {full: 0.1, quick: 0.02}
  quick: {rounds: 10, card.seeds: 2}
