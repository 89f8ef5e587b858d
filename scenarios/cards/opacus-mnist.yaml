# yaml-language-server: $schema=../schema.json
# Opacus's MNIST example. There is one client, and a round is an epoch of Poisson batches.
#
#   fedsim data get mnist
#   fedsim reproduce opacus-mnist

name: opacus-mnist
seed: 1
rounds: 15

data: {dataset: mnist, clients: 1, normalise: {mean: [0.1307], std: [0.3081]}}

model: {name: "fedsim.cards.networks:opacus_cnn", init: module}

client: {local_steps: 250, batch_size: 240, lr: 0.25}

privacy: {kind: dp_sgd, clip: 1.5, noise: 1.3, delta: 0.00001}

compare:
  - {name: noise 1.3, privacy.noise: 1.3}
  - {name: noise 0.7, privacy.noise: 0.7, rounds: 45}

evaluate: {every: 1}

checkpoint: {every: 3, keep: 1}

card:
  title: DP-SGD on MNIST, against the results of Opacus's example
  source:
    paper: Opacus, the results of its MNIST example (means of ten runs)
    code: github.com/pytorch/opacus (examples/mnist_README.md)
    commit: 4d0ebc8
  ours:
    - epsilon comes from fedsim's accountant, and must be at most the printed one
    - the third setting, with 60 epochs, is left out
  seeds: 3
  published:
    - {of: noise 1.3, value: 0.9463, spread: 0.0034, tolerance: 0.008, where: 15 epochs}
    - {of: noise 0.7, value: 0.9709, spread: 0.0017, tolerance: 0.008, where: 45 epochs}
    - {of: noise 1.3, metric: dp_epsilon, value: 1.16, tolerance: 0, at_most: true, where: 15 epochs}
    - {of: noise 0.7, metric: dp_epsilon, value: 6.86, tolerance: 0, at_most: true, where: 45 epochs}
  claims:
    - {says: noise 1.3 gives the published 94.63%, of: noise 1.3, within: 0.9463, by: 0.008}
    - {says: noise 0.7 gives the published 97.09%, of: noise 0.7, within: 0.9709, by: 0.008}
  hours: {full: 0.13, quick: 0.01}
  quick: {rounds: 2, compare.1.rounds: 2, client.local_steps: 20, card.seeds: 1}
