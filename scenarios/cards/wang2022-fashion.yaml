# yaml-language-server: $schema=../schema.json
# The Amplified FedAvg experiment (Wang & Ji, NeurIPS 2022): Fashion-MNIST, with five client groups that take turns with a
# period of 500 rounds.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce wang2022-fashion

name: wang2022-fashion
seed: 1
rounds: 5000

data:
  dataset: fashion-mnist
  clients: 250
  partition: {kind: similarity, share: 0.05}
  normalise: {mean: [0.1307], std: [0.3081]}

model: {name: cnn, channels: [32, 32], kernel: 5, dense: [128], init: kaiming_hidden}

client: {local_steps: 5, batch_size: 16, lr: 0.001, drop_last: true, carry_batches: true}

participation:
  kind: all_of
  processes:
    - {kind: cyclic, probabilities: 0.2, period: 500, phase: turns}
    - kind: groups
      groups:
        - {size: 50, process: {kind: uniform, size: 10}}
        - {size: 50, process: {kind: uniform, size: 10}}
        - {size: 50, process: {kind: uniform, size: 10}}
        - {size: 50, process: {kind: uniform, size: 10}}
        - {size: 50, process: {kind: uniform, size: 10}}

strategy: {name: fedavg}

compare:
  - {name: waiting, strategy: {name: fedavg}, rounds: 10, client: {lr: 0.1}, participation: {kind: full}}
  - {name: not amplified, strategy: {name: fedavg}}
  - {name: amplified, strategy: {name: fedavg, server_optimizer: {kind: amplify, period: 500, factor: 10.0}}}

evaluate: {every: 50}

card:
  title: Amplified FedAvg on Fashion-MNIST with client groups that take turns, against waiting for all clients
  source:
    paper: >-
      Wang, Ji, "A Unified Analysis of Federated Learning with Arbitrary Client Participation", NeurIPS 2022,
      arXiv 2205.13648 (its figure 1 was not read, only its code)
    code: github.com/IBM/fl-arbitrary-participation (README.md, config.py, dataset and model)
    commit: 4e121cdada31c26b3b7555aedb5ec6446e2599f9
  ours:
    - this experiment has 5,000 rounds at learning rate 0.001 without warm-up; the authors warm up for 2,000 rounds at
      0.1 and continue for 298,000 rounds at 0.00001, amplified by 10
    - the entry `waiting` has one round per period, in which all 250 clients take part, at the authors' learning rate
      of 0.1
    - each round samples 10 of a group's 50 clients independently; the authors iterate over permutations of all clients
    - final values are means of the last three evaluations
  seeds: 5
  last: 3
  claims:
    - {says: amplified updates beat waiting for all clients, of: amplified, above: waiting}
    - {says: updates without amplification beat waiting for all clients, of: not amplified, above: waiting}
    - {says: amplification lowers the final loss, metric: test_loss, of: amplified, below: not amplified}
  hours: {full: 12, quick: 0.12}
  quick:
    rounds: 60
    evaluate.every: 10
    participation.processes.0.period: 20
    compare.0.rounds: 3
    compare.2.strategy.server_optimizer.period: 20
    card.seeds: 3
    card.last: 1
