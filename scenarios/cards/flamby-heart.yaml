# yaml-language-server: $schema=../schema.json
# FLamby's Fed-Heart-Disease: four hospitals, logistic regression, 15 rounds of 100 steps.
#
#   fedsim data get heart-disease
#   fedsim reproduce flamby-heart

name: flamby-heart
seed: 1
rounds: 15

data: {dataset: heart-disease}

model: {name: "fedsim.cards.networks:flamby_logistic", init: module}

task: {loss: bce}

client: {local_steps: 100, batch_size: 4, lr: 0.001, carry_batches: true}

strategy: {name: fedavg, weights: examples}

compare:
  - {name: fedavg, strategy: {name: fedavg, weights: examples}}
  - {name: scaffold, strategy: {name: scaffold, weights: examples}}
  - name: fedadam
    client: {lr: 0.01}
    strategy: {name: fedadam, weights: examples, server_lr: 0.01, server_optimizer: {kind: adam, beta2: 0.999, tau: 1.0e-8}}
  - name: fedyogi
    client: {lr: 0.003162}
    strategy: {name: fedyogi, weights: examples, server_lr: 0.01, server_optimizer: {kind: yogi, beta2: 0.999, tau: 1.0e-8}}

# The initial model decides much of the result, so these are FLamby's.
across:
  start:
    - {name: start 42, model.draw: 42}
    - {name: start 43, model.draw: 43}
    - {name: start 44, model.draw: 44}
    - {name: start 45, model.draw: 45}
    - {name: start 46, model.draw: 46}

evaluate: {every: 1, clients: all}

card:
  title: Four methods on the heart disease data of four hospitals, against FLamby's results
  source:
    paper: >-
      Ogier du Terrail et al., "FLamby: Datasets and Benchmarks for Cross-Silo Federated Learning in Realistic
      Healthcare Settings", NeurIPS 2022 (the numbers are those in its repository)
    code: github.com/owkin/FLamby (flamby/results/results_benchmark_fed_heart_disease)
    commit: edacf54
  ours:
    - a value is the mean of the four hospitals' test accuracies; the tolerance of 1.6 points is one Swiss test row
    - each of FLamby's five initial models runs with three seeds, which only draw the batches
    - FedProx and FedAdagrad are left out, because their published values equal those of FedAvg and FedYogi
  seeds: 3
  published:
    - {of: fedavg, setting: start 42, metric: client_accuracy_mean, value: 0.691, tolerance: 0.016, where: seed 42}
    - {of: fedavg, setting: start 43, metric: client_accuracy_mean, value: 0.720, tolerance: 0.016, where: seed 43}
    - {of: fedavg, setting: start 44, metric: client_accuracy_mean, value: 0.643, tolerance: 0.016, where: seed 44}
    - {of: fedavg, setting: start 45, metric: client_accuracy_mean, value: 0.694, tolerance: 0.016, where: seed 45}
    - {of: fedavg, setting: start 46, metric: client_accuracy_mean, value: 0.676, tolerance: 0.016, where: seed 46}
    - {of: scaffold, setting: start 42, metric: client_accuracy_mean, value: 0.689, tolerance: 0.016, where: seed 42}
    - {of: scaffold, setting: start 43, metric: client_accuracy_mean, value: 0.720, tolerance: 0.016, where: seed 43}
    - {of: scaffold, setting: start 44, metric: client_accuracy_mean, value: 0.643, tolerance: 0.016, where: seed 44}
    - {of: scaffold, setting: start 45, metric: client_accuracy_mean, value: 0.692, tolerance: 0.016, where: seed 45}
    - {of: scaffold, setting: start 46, metric: client_accuracy_mean, value: 0.676, tolerance: 0.016, where: seed 46}
    - {of: fedadam, setting: start 42, metric: client_accuracy_mean, value: 0.721, tolerance: 0.016, where: seed 42}
    - {of: fedadam, setting: start 43, metric: client_accuracy_mean, value: 0.711, tolerance: 0.016, where: seed 43}
    - {of: fedadam, setting: start 44, metric: client_accuracy_mean, value: 0.746, tolerance: 0.016, where: seed 44}
    - {of: fedadam, setting: start 45, metric: client_accuracy_mean, value: 0.732, tolerance: 0.016, where: seed 45}
    - {of: fedadam, setting: start 46, metric: client_accuracy_mean, value: 0.717, tolerance: 0.016, where: seed 46}
    - {of: fedyogi, setting: start 42, metric: client_accuracy_mean, value: 0.724, tolerance: 0.016, where: seed 42}
    - {of: fedyogi, setting: start 43, metric: client_accuracy_mean, value: 0.719, tolerance: 0.016, where: seed 43}
    - {of: fedyogi, setting: start 44, metric: client_accuracy_mean, value: 0.751, tolerance: 0.016, where: seed 44}
    - {of: fedyogi, setting: start 45, metric: client_accuracy_mean, value: 0.735, tolerance: 0.016, where: seed 45}
    - {of: fedyogi, setting: start 46, metric: client_accuracy_mean, value: 0.727, tolerance: 0.016, where: seed 46}
  claims:
    - {says: SCAFFOLD ends where FedAvg does, metric: client_accuracy_mean, of: scaffold, within: fedavg, by: 0.016}
  hours: {full: 0.03, quick: 0.01}
  quick: {rounds: 2, card.seeds: 1}
