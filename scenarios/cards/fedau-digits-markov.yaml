# yaml-language-server: $schema=../schema.json
# Like fedau-digits.yaml, but with Markov availability: clients stay available or unavailable for many rounds in a row.
#
#   fedsim reproduce fedau-digits-markov

extends: fedau-digits.yaml
name: fedau-digits-markov

participation:
  kind: markov
  probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}

card:
  title: FedAU on the digits dataset, with long periods of client absence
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
  hours: {full: 0.04, quick: 0.01}
  quick: {rounds: 150, card.seeds: 3}
