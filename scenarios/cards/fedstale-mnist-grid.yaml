# yaml-language-server: $schema=../schema.json
# FedStale's central claim (Rodio & Neglia, ECAI 2024) on MNIST: a weight beta between 0 (FedAvg) and 1 (FedVARP) on the
# stale updates is better than both. Half of the 24 clients always take part, and the others with probability p. The grid
# has two values of p, three kinds of data heterogeneity and three values of beta.
#
#   fedsim data get mnist
#   fedsim reproduce fedstale-mnist-grid

name: fedstale-mnist-grid
seed: 1
rounds: 400

data:
  dataset: mnist
  clients: 24
  partition: {kind: fraction, share: 0.2, of: {kind: iid}}
  test_per_client: 0.2

model: {name: mlp, hidden: [32]}

client: {local_steps: 5, batch_size: 32, lr: 0.05}

participation:
  kind: groups
  groups:
    - {share: 0.5, process: {kind: full}}
    - {share: 0.5, process: {kind: bernoulli, probabilities: 0.5}}

strategy: {name: fedstale, beta: 0.5}

compare:
  - name: iid, p 0.5, beta 0
    strategy.beta: 0
  - name: iid, p 0.5, beta 0.5
    strategy.beta: 0.5
  - name: iid, p 0.5, beta 1
    strategy.beta: 1
  - name: iid, p 0.02, beta 0
    strategy.beta: 0
    participation.groups.1.process.probabilities: 0.02
  - name: iid, p 0.02, beta 0.5
    strategy.beta: 0.5
    participation.groups.1.process.probabilities: 0.02
  - name: iid, p 0.02, beta 1
    strategy.beta: 1
    participation.groups.1.process.probabilities: 0.02
  - name: swap, p 0.5, beta 0
    strategy.beta: 0
    data.partition.of: &swap {kind: label_swap, share: 0.5, who: last}
  - name: swap, p 0.5, beta 0.5
    strategy.beta: 0.5
    data.partition.of: *swap
  - name: swap, p 0.5, beta 1
    strategy.beta: 1
    data.partition.of: *swap
  - name: swap, p 0.02, beta 0
    strategy.beta: 0
    participation.groups.1.process.probabilities: 0.02
    data.partition.of: *swap
  - name: swap, p 0.02, beta 0.5
    strategy.beta: 0.5
    participation.groups.1.process.probabilities: 0.02
    data.partition.of: *swap
  - name: swap, p 0.02, beta 1
    strategy.beta: 1
    participation.groups.1.process.probabilities: 0.02
    data.partition.of: *swap
  - name: dirichlet, p 0.5, beta 0
    strategy.beta: 0
    data.partition.of: &dirichlet {kind: dirichlet, alpha: 0.1, min_examples: 20}
  - name: dirichlet, p 0.5, beta 0.5
    strategy.beta: 0.5
    data.partition.of: *dirichlet
  - name: dirichlet, p 0.5, beta 1
    strategy.beta: 1
    data.partition.of: *dirichlet
  - name: dirichlet, p 0.02, beta 0
    strategy.beta: 0
    participation.groups.1.process.probabilities: 0.02
    data.partition.of: *dirichlet
  - name: dirichlet, p 0.02, beta 0.5
    strategy.beta: 0.5
    participation.groups.1.process.probabilities: 0.02
    data.partition.of: *dirichlet
  - name: dirichlet, p 0.02, beta 1
    strategy.beta: 1
    participation.groups.1.process.probabilities: 0.02
    data.partition.of: *dirichlet

evaluate: {every: 20, clients: all}

card:
  title: FedStale on MNIST, over a grid of participation and data heterogeneity
  source:
    paper: >-
      FedStale: Rodio, Neglia, "FedStale: leveraging stale client updates in federated learning", ECAI 2024,
      arXiv 2405.04171
    code: github.com/arodio/FedStale (paper_experiments/mnist/run.sh)
    commit: 044994e2ad652d7243ed40b203228f6d4dded85c
  ours:
    - an MLP with 32 hidden units, 400 rounds and 5 local steps; the authors train a CNN for 4,000 rounds
    - all settings of the grid use the same learning rate and beta = 0.5, without tuning
    - the probabilities are known; the authors' code estimates them
    - in `swap`, each client of the rarer half swaps its own pair of labels; `dirichlet` is label skew with alpha = 0.1
    - final values are means of the last five evaluations, on the examples that each client holds out
  seeds: 10
  last: 5
  claims:
    - says: "iid, p = 0.5: beta 0.5 is better than FedAvg"
      metric: client_accuracy_mean
      of: iid, p 0.5, beta 0.5
      above: iid, p 0.5, beta 0
    - says: "iid, p = 0.5: beta 0.5 is better than FedVARP"
      metric: client_accuracy_mean
      of: iid, p 0.5, beta 0.5
      above: iid, p 0.5, beta 1
    - says: "iid, p = 0.02: beta 0.5 is better than FedAvg"
      metric: client_accuracy_mean
      of: iid, p 0.02, beta 0.5
      above: iid, p 0.02, beta 0
    - says: "iid, p = 0.02: beta 0.5 is better than FedVARP"
      metric: client_accuracy_mean
      of: iid, p 0.02, beta 0.5
      above: iid, p 0.02, beta 1
    - says: "swap, p = 0.5: beta 0.5 is better than FedAvg"
      metric: client_accuracy_mean
      of: swap, p 0.5, beta 0.5
      above: swap, p 0.5, beta 0
    - says: "swap, p = 0.5: beta 0.5 is better than FedVARP"
      metric: client_accuracy_mean
      of: swap, p 0.5, beta 0.5
      above: swap, p 0.5, beta 1
    - says: "swap, p = 0.02: beta 0.5 is better than FedAvg"
      metric: client_accuracy_mean
      of: swap, p 0.02, beta 0.5
      above: swap, p 0.02, beta 0
    - says: "swap, p = 0.02: beta 0.5 is better than FedVARP"
      metric: client_accuracy_mean
      of: swap, p 0.02, beta 0.5
      above: swap, p 0.02, beta 1
    - says: "dirichlet, p = 0.5: beta 0.5 is better than FedAvg"
      metric: client_accuracy_mean
      of: dirichlet, p 0.5, beta 0.5
      above: dirichlet, p 0.5, beta 0
    - says: "dirichlet, p = 0.5: beta 0.5 is better than FedVARP"
      metric: client_accuracy_mean
      of: dirichlet, p 0.5, beta 0.5
      above: dirichlet, p 0.5, beta 1
    - says: "dirichlet, p = 0.02: beta 0.5 is better than FedAvg"
      metric: client_accuracy_mean
      of: dirichlet, p 0.02, beta 0.5
      above: dirichlet, p 0.02, beta 0
    - says: "dirichlet, p = 0.02: beta 0.5 is better than FedVARP"
      metric: client_accuracy_mean
      of: dirichlet, p 0.02, beta 0.5
      above: dirichlet, p 0.02, beta 1
  hours: {full: 0.25, quick: 0.01}
  quick: {rounds: 40, card.seeds: 2, card.last: 1}
