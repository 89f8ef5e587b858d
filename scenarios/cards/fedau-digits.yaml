# yaml-language-server: $schema=../schema.json
# Tests the claims of the FedAU paper on scikit-learn's digits, in minutes. Participation depends on a client's labels.
#
#   fedsim reproduce fedau-digits

name: fedau-digits
seed: 1
rounds: 400

data: {dataset: digits, clients: 100, partition: {kind: dirichlet, alpha: 0.1}}

model: {name: mlp, hidden: [32]}

client: {local_steps: 5, batch_size: 16, lr: 0.1}

participation:
  kind: bernoulli
  probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}

strategy: {name: fedau, cutoff: 50}

compare:
  - {name: fedavg}
  - {name: fedavg, normalise: population}
  - {name: fedavg, normalise: population, server_lr: 10}
  - {name: fedau, cutoff: 50}
  - {name: fedavg, normalise: inverse_probability}
  - {name: fedvarp}
  - {name: mifa}

evaluate: {every: 10}

probe: {every: 50, draws: 100}

card:
  title: FedAU on the digits dataset, with participation that depends on the labels
  source:
    paper: >-
      FedAU: Wang, Ji, "A Lightweight Method for Tackling Unknown Participation Statistics in Federated Averaging",
      ICLR 2024, arXiv 2306.03401
    code: github.com/IBM/fedau (config.py, README.md)
    commit: 6e9cce9b2e568666b5c3e0fab8f092a539884d7b
  ours:
    - the data, the model and the numbers of clients and rounds differ from the paper, so that the experiment runs
      offline in minutes
    - all methods use the same learning rates, but averaging over all clients also runs with the authors' server
      learning rate of 10; the authors tune the learning rates of each method
  seeds: 10
  last: 3
  target: {metric: test_accuracy, value: 0.9}
  claims:
    - says: FedAU beats averaging over participants
      metric: test_accuracy
      of: fedau
      above: fedavg
    - says: FedAU beats averaging over all clients with the authors' server learning rate of 10
      metric: test_accuracy
      of: fedau
      above: "fedavg:server_lr=10:normalise=population"
    - says: FedAU is within one percentage point of weighting by the true probabilities
      metric: test_accuracy
      of: fedau
      within: "fedavg:normalise=inverse_probability"
      by: 0.01
    - says: FedAU beats FedVARP
      metric: test_accuracy
      of: fedau
      above: fedvarp
    - says: FedAU beats MIFA
      metric: test_accuracy
      of: fedau
      above: mifa
    - says: FedAU removes the bias of averaging over participants
      metric: probe_bias2
      of: fedau
      below: fedavg
  hours: {full: 0.04, quick: 0.01}
  quick: {rounds: 150, card.seeds: 3}
