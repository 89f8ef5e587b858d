# yaml-language-server: $schema=../schema.json
# Tests the claims of the FedStale paper on synthetic(1, 1) data, in minutes.
# Half of the clients always participate, the rest in 2% of rounds.
#
#   fedsim reproduce fedstale-synthetic

name: fedstale-synthetic
seed: 1
rounds: 300

data: {dataset: synthetic, clients: 24, alpha: 1.0, beta: 1.0}

model: {name: linear}

client: {local_steps: 5, batch_size: 32, lr: 0.03}

participation:
  kind: groups
  groups:
    - {share: 0.5, process: {kind: full}}
    - {share: 0.5, process: {kind: bernoulli, probabilities: 0.02}}

strategy: {name: fedstale, beta: 0.5}

compare:
  - {name: fedavg, normalise: inverse_probability}
  - {name: fedstale, beta: 0.2}
  - {name: fedstale, beta: 0.5}
  - {name: fedstale, beta: 0.8}
  - {name: fedvarp, normalise: inverse_probability}

evaluate: {every: 10}

probe: {every: 50, draws: 100}

card:
  title: FedStale on synthetic(1, 1) data, where half of the clients take part in 2% of the rounds
  source:
    paper: >-
      FedStale: Rodio, Neglia, "FedStale: leveraging stale client updates in federated learning", ECAI 2024,
      arXiv 2405.04171
    code: github.com/arodio/FedStale (paper_experiments/mnist/run.sh)
    commit: 044994e2ad652d7243ed40b203228f6d4dded85c
  ours:
    - the data, the model, the number of rounds and the learning rates differ from the paper, so that the experiment
      runs offline in minutes
    - the less available half of the clients takes part with probability 0.02; the authors use 0.5 or 0.1
    - the participation probabilities are known, while the authors' code estimates them; all methods use the same
      learning rates
  seeds: 10
  last: 3
  target: {metric: test_accuracy, value: 0.7}
  claims:
    - says: an intermediate beta is better than FedAvg (beta 0)
      metric: test_accuracy
      of: "fedstale:beta=0.2"
      above: "fedavg:normalise=inverse_probability"
    - says: an intermediate beta is better than FedVARP (beta 1)
      metric: test_accuracy
      of: "fedstale:beta=0.2"
      above: "fedvarp:normalise=inverse_probability"
    - says: giving stale updates full weight (FedVARP) lowers the accuracy if some clients are very rare
      metric: test_accuracy
      of: "fedvarp:normalise=inverse_probability"
      below: "fedavg:normalise=inverse_probability"
    - says: FedVARP's update has a higher variance than FedAvg's if some clients are very rare
      metric: probe_variance
      of: "fedvarp:normalise=inverse_probability"
      above: "fedavg:normalise=inverse_probability"
  hours: {full: 0.02, quick: 0.005}
  quick: {rounds: 150, card.seeds: 3}
