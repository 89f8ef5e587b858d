# yaml-language-server: $schema=../schema.json
# PFLlib's benchmark: FedPer on Fashion-MNIST, with Dirichlet(0.1) over 20 clients.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce pfllib-fashion

name: pfllib-fashion
seed: 1
rounds: 60

data:
  dataset: fedsim.cards.splits:pfllib
  clients: 20
  partition: {kind: natural}
  divide_by: 255
  normalise: {mean: [0.5], std: [0.5]}

model: {name: "fedsim.cards.networks:pfllib_cnn", init: module}

client: {local_epochs: 1, batch_size: 10, lr: 0.005, drop_last: true}

strategy: {name: fedavg, weights: examples}

compare:
  - {name: fedper, personal: {method: fedper}}

evaluate: {every: 1, clients: all, client_weights: examples}

checkpoint: {every: 2, keep: 1}

card:
  title: FedPer on Fashion-MNIST, against PFLlib's benchmark
  source:
    paper: PFLlib, the benchmark in its documentation
    code: github.com/TsingZ0/PFLlib (docs/benchmark.html, dataset)
    commit: d832e76
  ours:
    - the published value is the best of 2,000 rounds, so the best of these 60 is a lower bound
    - the split of the pooled 70,000 images is computed from the authors' seed; the initial model is drawn from ours
    - the learning rate is the default of the authors' code
  seeds: 3
  published:
    - {of: fedper, metric: personal_accuracy_mean, at: best, value: 0.9744, spread: 0.0006, tolerance: 0.005, where: benchmark}
  claims:
    - {says: FedPer reaches the published 97.44%, metric: personal_accuracy_mean, of: fedper, at: best, within: 0.9744, by: 0.005}
  hours: {full: 0.34, quick: 0.02}
  quick: {rounds: 1, card.seeds: 1}
