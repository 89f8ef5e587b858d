# yaml-language-server: $schema=../schema.json
# Flower's niid_bench baseline, which reproduces NIID-Bench (Li et al., ICDE 2022): Fashion-MNIST with Dirichlet(0.5) label
# skew over 10 clients, all of which take part in every round.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce li2022-fashion

name: li2022-fashion
seed: 1
rounds: 50

data: {dataset: fashion-mnist, clients: 10, partition: {kind: dirichlet, alpha: 0.5, capped: true, min_examples: 10}}

model: {name: lenet, padded: false, init: torch}

client: {local_epochs: 10, batch_size: 64, lr: 0.01, momentum: 0.9, weight_decay: 0.00001}

participation: {kind: full}

strategy: {name: fedavg, weights: examples}

compare:
  - {name: fedavg, strategy: {name: fedavg, weights: examples}}
  - {name: scaffold, strategy: {name: scaffold, weights: examples}}
  - {name: fedprox, strategy: {name: fedprox, weights: examples, proximal_mu: 0.01}}
  - {name: fednova, strategy: {name: fednova, weights: examples}}

evaluate: {every: 1}

checkpoint: {every: 5, keep: 1}

card:
  title: FedAvg, SCAFFOLD, FedProx and FedNova on Fashion-MNIST, against Flower's baseline
  source:
    paper: >-
      Li, Diao, Chen, He, "Federated Learning on Non-IID Data Silos: An Experimental Study", ICDE 2022,
      arXiv 2102.02079 (the numbers are those of Flower's baseline)
    code: github.com/adap/flower (baselines/niid_bench)
    commit: fdef7af
  ours:
    - a value is the best accuracy of any round; the tolerance of one point cannot tell the methods apart
    - FedProx has mu = 0.01, the baseline's default; the baseline takes the best of 0.001, 0.01, 0.1 and 1
    - SCAFFOLD's correction is added to the gradient, before momentum; the baseline applies it after the optimizer's step
  seeds: 3
  published:
    - {of: fedavg, value: 0.8809, spread: 0.0029, at: best, tolerance: 0.01, where: "README, FMNIST, Dirichlet (0.5)"}
    - {of: scaffold, value: 0.8844, spread: 0.0025, at: best, tolerance: 0.01, where: "README, FMNIST, Dirichlet (0.5)"}
    - {of: fedprox, value: 0.8815, spread: 0.0042, at: best, tolerance: 0.01, where: "README, FMNIST, Dirichlet (0.5)"}
    - {of: fednova, value: 0.8822, spread: 0.0012, at: best, tolerance: 0.01, where: "README, FMNIST, Dirichlet (0.5)"}
  claims:
    - {says: FedAvg reaches the published 88.09%, of: fedavg, at: best, within: 0.8809, by: 0.01}
    - {says: SCAFFOLD reaches the published 88.44%, of: scaffold, at: best, within: 0.8844, by: 0.01}
    - {says: FedProx reaches the published 88.15%, of: fedprox, at: best, within: 0.8815, by: 0.01}
    - {says: FedNova reaches the published 88.22%, of: fednova, at: best, within: 0.8822, by: 0.01}
  hours: {full: 0.9, quick: 0.15}
  quick: {rounds: 3, card.seeds: 2}
