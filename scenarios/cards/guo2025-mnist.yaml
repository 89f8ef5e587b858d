# yaml-language-server: $schema=../schema.json
# Table 1 of Guo et al.: local objectives against label skew, with 10 clients in every round.
#
#   fedsim data get mnist
#   fedsim reproduce guo2025-mnist

name: guo2025-mnist
seed: 1
rounds: 50

data:
  dataset: fedsim.cards.splits:fedvls_mnist
  clients: 10
  partition: {kind: natural}
  divide_by: 255
  normalise: {mean: [0.5], std: [0.5]}

model: {name: mlp, hidden: [200, 200], init: torch}

client: {local_epochs: 5, batch_size: 64, lr: 0.01, momentum: 0.9, weight_decay: 0.00001, drop_last: true}

strategy: {name: fedavg, weights: examples}

compare:
  - {name: fedavg, strategy: {name: fedavg, weights: examples}}
  - {name: fedrs, strategy: {name: fedrs, weights: examples, alpha: 0.7}}
  - {name: fedlc, strategy: {name: fedlc, weights: examples, tau: 0.5}}
  - {name: fedntd, strategy: {name: fedntd, weights: examples, beta: 0.1}}

evaluate: {every: 1, clients: all, client_weights: examples, on_training_examples: true}

checkpoint: {every: 10, keep: 1}

card:
  title: FedAvg, FedRS, FedLC and FedNTD on MNIST with Dirichlet(0.1), against the runs of Guo et al.
  source:
    paper: Guo et al., FedVLS, AAAI 2025, tables 1 and 10 (a third party's runs of these methods)
    code: github.com/krumpguo/FedVLS
    commit: 7d8163f
  ours:
    - the split of the pooled 70,000 images is computed from the authors' seed; the initial model is drawn from ours
    - >-
      the released main.py unpacks MNIST's test and training loaders in swapped order, so the published values may be
      accuracies on the training images. The tolerance applies to the test images, and client_accuracy_mean, which is
      measured on the training images, stands beside it
    - momentum starts at zero in every round, while the authors' clients keep theirs
    - FedNTD's temperature is 1; the authors' code reads it from an option whose default, 0.001, is meant for FedAdam
  seeds: 3
  published:
    - {of: fedavg, value: 0.9669, at: best, tolerance: 0.01, where: table 1}
    - {of: fedrs, value: 0.9667, at: best, tolerance: 0.01, where: table 1}
    - {of: fedlc, value: 0.9559, at: best, tolerance: 0.01, where: table 1}
    - {of: fedntd, value: 0.9667, at: best, tolerance: 0.01, where: table 1}
    - {of: fedavg, metric: client_accuracy_mean, value: 0.9669, at: best, where: table 1}
    - {of: fedrs, metric: client_accuracy_mean, value: 0.9667, at: best, where: table 1}
    - {of: fedlc, metric: client_accuracy_mean, value: 0.9559, at: best, where: table 1}
    - {of: fedntd, metric: client_accuracy_mean, value: 0.9667, at: best, where: table 1}
  claims:
    - {says: FedAvg reaches the published 96.69%, of: fedavg, at: best, within: 0.9669, by: 0.01}
    - {says: FedRS reaches the published 96.67%, of: fedrs, at: best, within: 0.9667, by: 0.01}
    - {says: FedLC reaches the published 95.59%, of: fedlc, at: best, within: 0.9559, by: 0.01}
    - {says: FedNTD reaches the published 96.67%, of: fedntd, at: best, within: 0.9667, by: 0.01}
  hours: {full: 0.61, quick: 0.02}
  quick: {rounds: 2, card.seeds: 1}
