# yaml-language-server: $schema=../schema.json
# The FedAU experiment (Wang & Ji, ICLR 2024): CIFAR-10, 250 clients whose participation depends on their labels.
#
#   fedsim data get cifar10
#   fedsim reproduce wang2024-cifar10
#
# The step sizes are the authors' (README.md in their code) and barely stable: with `init: kaiming` and black padding,
# training diverges at once. For the paper's other participation processes, with the same probabilities:
#
#   --set "participation={kind: markov, probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}}"
#   --set "participation={kind: cyclic, phase: inactive,
#          probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}}"

name: wang2024-cifar10
seed: 1
rounds: 10000

data:
  dataset: cifar10
  order: content
  clients: 250
  partition: {kind: label_shares, alpha: 0.1}
  normalise: {mean: [0.4914, 0.4822, 0.4465], std: [0.2023, 0.1994, 0.2010]}

model: {name: cnn, channels: [32, 32], kernel: 3, dense: [256, 64], init: kaiming_hidden}

client: {local_steps: 5, batch_size: 16, lr: 0.0562, augment: [crop_mean, flip], drop_last: true, carry_batches: true}

participation:
  kind: bernoulli
  probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}

strategy: {name: fedau, cutoff: 50}

compare:
  - {name: "fedau, K = 50", strategy: {name: fedau, cutoff: 50}, client: {lr: 0.1}}
  - {name: fedau, strategy: {name: fedau, cutoff: null}, client: {lr: 0.1}}
  - {name: participants, strategy: {name: fedavg, server_lr: 1.78}}
  - {name: all, strategy: {name: fedavg, normalise: population, server_lr: 10}, client: {lr: 0.1}}
  - {name: known p, strategy: {name: fedavg, normalise: inverse_probability}}
  - {name: fedvarp, strategy: {name: fedvarp}}
  - {name: mifa, strategy: {name: mifa}}

evaluate: {every: 100}

checkpoint: {every: 200, keep: 1}

card:
  title: FedAU on CIFAR-10, with 250 clients whose participation depends on their labels
  source:
    paper: >-
      FedAU: Wang, Ji, "A Lightweight Method for Tackling Unknown Participation Statistics in Federated Averaging",
      ICLR 2024, arXiv 2306.03401 (its tables were not obtained, and are not reproduced)
    code: github.com/IBM/fedau (config.py, README.md, dataset and model)
    commit: 6e9cce9b2e568666b5c3e0fab8f092a539884d7b
  ours:
    - each image gets its own random crop and flip; the authors' code uses one for the whole batch
    - final values are means of the last ten evaluations
    - FedVARP and MIFA are implemented as in their own papers
    - the claims are fedsim's own, including the order of FedAU, FedVARP and MIFA, which one seed cannot decide
  seeds: 1
  last: 10
  claims:
    - {says: FedAU beats averaging over participants, of: "fedau, K = 50", above: participants}
    - {says: FedAU beats averaging over all clients, of: "fedau, K = 50", above: all}
    - {says: FedAU beats FedVARP, of: "fedau, K = 50", above: fedvarp}
    - {says: FedAU beats MIFA, of: "fedau, K = 50", above: mifa}
    - {says: FedAU is within one percentage point of weighting by the true probabilities, of: "fedau, K = 50", within: known p, by: 0.01}
  hours: {full: 5, quick: 0.12}
  quick: {rounds: 20, evaluate.every: 5, card.seeds: 2, card.last: 2}
