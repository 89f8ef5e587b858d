# yaml-language-server: $schema=../schema.json
# Compares synchronous and asynchronous training at equal simulated time, on Fashion-MNIST with log-normal device speeds.
# At most 50 of the 100 clients train at once. The median client needs about one second for its ten steps.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce async-fashion

name: async-fashion
seed: 1
rounds: 100000

data: {dataset: fashion-mnist, clients: 100, partition: {kind: dirichlet, alpha: 0.1}}

model: {name: linear}

client: {local_steps: 10, batch_size: 16, lr: 0.02}

devices: {steps_per_s: {law: lognormal, median: 10, sigma: 1}}

server: {kind: buffered, buffer: 10, concurrency: 50}

strategy: {name: fedbuff}

compare:
  - name: FedAvg
    strategy: {name: fedavg}
    server: {kind: rounds}
    participation: {kind: uniform, size: 50}
    evaluate: {every: 1}
  - name: FedAvg with deadline
    strategy: {name: fedavg}
    server: {kind: rounds}
    participation: {kind: uniform, size: 50}
    devices: {steps_per_s: {law: lognormal, median: 10, sigma: 1}, deadline_s: 2.0}
    evaluate: {every: 2}
  - {name: FedBuff, strategy: {name: fedbuff}}
  - {name: CA2FL, strategy: {name: ca2fl}}
  - name: ACE
    strategy: {name: ace, server_lr: 0.1}
    server: {kind: buffered, buffer: 1, concurrency: 50}
    evaluate: {every: 120}
  - {name: FedStale, strategy: {name: fedstale_async}}

evaluate: {every: 12}

stop: {max_virtual_s: 120}

card:
  title: Synchronous and asynchronous servers for 120 simulated seconds on Fashion-MNIST
  source:
    paper: >-
      No single paper. FedBuff: Nguyen et al., "Federated Learning with Buffered Asynchronous Aggregation", AISTATS
      2022, arXiv 2106.06639; the algorithm reference gives the sources of the other methods
  ours:
    - this experiment and its claims were designed for fedsim and are not from a paper
    - all methods use the same client learning rate, and none is tuned
    - ACE steps ten times as often as the other buffered methods, so its server learning rate is 0.1
    - FedStale is fedstale_async with its default options
    - a run ends with the first step after 120 simulated seconds, which favors the long rounds of FedAvg a little
  seeds: 10
  target: {metric: test_accuracy, value: 0.7}
  claims:
    - {says: a deadline helps FedAvg, of: FedAvg with deadline, above: FedAvg}
    - {says: FedBuff beats FedAvg, of: FedBuff, above: FedAvg}
    - {says: FedBuff beats FedAvg with a deadline, of: FedBuff, above: FedAvg with deadline}
    - {says: CA2FL beats FedBuff, of: CA2FL, above: FedBuff}
    - {says: ACE beats FedBuff, of: ACE, above: FedBuff}
    - {says: FedStale beats FedBuff, of: FedStale, above: FedBuff}
  hours: {full: 0.08, quick: 0.005}
  quick: {stop.max_virtual_s: 20, card.seeds: 3}
