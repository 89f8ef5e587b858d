# yaml-language-server: $schema=../schema.json
# FedVARP's image experiment (Jhunjhunwala et al., UAI 2022): CIFAR-10, with 5 of 250 clients per round.
#
#   fedsim data get cifar10
#   fedsim reproduce jhunjhunwala2022-cifar10
#
# For the paper's larger model add --set "model={name: resnet18-gn}" (here with GroupNorm).

name: jhunjhunwala2022-cifar10
seed: 1
rounds: 1500

data:
  dataset: cifar10
  order: content
  clients: 250
  partition: {kind: shards, per_client: 2}
  normalise: {mean: [0.4914, 0.4822, 0.4465], std: [0.2023, 0.1994, 0.2010]}

model: {name: lenet, padded: false, init: torch}

client: {local_epochs: 5, batch_size: 64, lr: 0.0316}

participation: {kind: uniform, size: 5}

strategy: {name: fedvarp}

compare:
  - {name: fedavg}
  - {name: fedvarp}
  - {name: mifa}
  - {name: scaffold}

evaluate: {every: 20}

checkpoint: {every: 100, keep: 1}

card:
  title: FedVARP on CIFAR-10, with 5 of 250 clients per round
  source:
    paper: >-
      FedVARP: Jhunjhunwala, Sharma, Nagarkatti, Joshi, "FedVARP: Tackling the Variance Due to Partial Client
      Participation in Federated Learning", UAI 2022, arXiv 2207.14130
  ours:
    - >-
      the paper does not say which of its five learning rates it chose. Each method tries the three largest for all
      rounds, and takes the best on validation data
    - the paper states no preprocessing; here, channels are standardized and images are not augmented
    - >-
      the published values are read from the paper's curves, which look smoothed, so a final value is the mean of the
      last 100 rounds. A raw curve first reaches 50% sooner than a smoothed one, so the rounds get no verdict
  seeds: 3
  last: 5
  target: {metric: test_accuracy, value: 0.5}
  tune:
    search: pattern
    grid: {client.lr: [0.01, 0.0316, 0.1]}
    trials: {validation: 0.1}
  published:
    - {of: fedvarp, value: 0.552, tolerance: 0.03, where: figure 1(d)}
    - {of: mifa, value: 0.541, tolerance: 0.03, where: figure 1(d)}
    - {of: fedavg, value: 0.498, tolerance: 0.03, where: figure 1(d)}
    - {of: scaffold, value: 0.485, tolerance: 0.03, where: figure 1(d)}
    - {of: fedvarp, metric: rounds_to_target, value: 536, where: section 5}
    - {of: fedavg, metric: rounds_to_target, value: 1158, where: section 5}
    - {of: fedvarp, at: 100, value: 0.149, where: figure 1(d)}
    - {of: fedvarp, at: 200, value: 0.249, where: figure 1(d)}
    - {of: fedvarp, at: 300, value: 0.379, where: figure 1(d)}
    - {of: fedvarp, at: 400, value: 0.463, where: figure 1(d)}
    - {of: fedvarp, at: 500, value: 0.500, where: figure 1(d)}
    - {of: fedvarp, at: 700, value: 0.528, where: figure 1(d)}
    - {of: fedvarp, at: 1000, value: 0.544, where: figure 1(d)}
    - {of: mifa, at: 100, value: 0.122, where: figure 1(d)}
    - {of: mifa, at: 200, value: 0.189, where: figure 1(d)}
    - {of: mifa, at: 300, value: 0.304, where: figure 1(d)}
    - {of: mifa, at: 400, value: 0.402, where: figure 1(d)}
    - {of: mifa, at: 500, value: 0.457, where: figure 1(d)}
    - {of: mifa, at: 700, value: 0.504, where: figure 1(d)}
    - {of: mifa, at: 1000, value: 0.531, where: figure 1(d)}
    - {of: fedavg, at: 100, value: 0.143, where: figure 1(d)}
    - {of: fedavg, at: 200, value: 0.219, where: figure 1(d)}
    - {of: fedavg, at: 300, value: 0.316, where: figure 1(d)}
    - {of: fedavg, at: 400, value: 0.383, where: figure 1(d)}
    - {of: fedavg, at: 500, value: 0.417, where: figure 1(d)}
    - {of: fedavg, at: 700, value: 0.466, where: figure 1(d)}
    - {of: fedavg, at: 1000, value: 0.488, where: figure 1(d)}
    - {of: scaffold, at: 100, value: 0.141, where: figure 1(d)}
    - {of: scaffold, at: 200, value: 0.219, where: figure 1(d)}
    - {of: scaffold, at: 300, value: 0.317, where: figure 1(d)}
    - {of: scaffold, at: 400, value: 0.382, where: figure 1(d)}
    - {of: scaffold, at: 500, value: 0.410, where: figure 1(d)}
    - {of: scaffold, at: 700, value: 0.436, where: figure 1(d)}
    - {of: scaffold, at: 1000, value: 0.464, where: figure 1(d)}
  claims:
    - {says: FedVARP needs fewer rounds than FedAvg, metric: rounds_to_target, of: fedvarp, below: fedavg}
    - {says: FedVARP has a higher final accuracy than FedAvg, of: fedvarp, above: fedavg}
    - {says: FedVARP needs fewer rounds than MIFA, metric: rounds_to_target, of: fedvarp, below: mifa}
  hours: {full: 1.0, quick: 0.08}
  quick: {rounds: 30, card.target.value: 0.2, card.tune: null}
