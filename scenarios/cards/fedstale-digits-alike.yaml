# yaml-language-server: $schema=../schema.json
# Like fedstale-digits.yaml, but with IID data. The less available half of the clients takes part in 20% of the rounds.
#
#   fedsim reproduce fedstale-digits-alike

extends: fedstale-digits.yaml
name: fedstale-digits-alike

data: {partition: {kind: iid}}

participation:
  kind: groups
  groups:
    - {share: 0.5, process: {kind: full}}
    - {share: 0.5, process: {kind: bernoulli, probabilities: 0.2}}

card:
  title: FedStale on the digits dataset, with IID data
  source:
    paper: >-
      FedStale: Rodio, Neglia, "FedStale: leveraging stale client updates in federated learning", ECAI 2024,
      arXiv 2405.04171
    code: github.com/arodio/FedStale (paper_experiments/mnist/run.sh)
    commit: 044994e2ad652d7243ed40b203228f6d4dded85c
  ours:
    - the data, the model, the number of rounds and the learning rates differ from the paper, so that the experiment
      runs offline in minutes
    - the participation probabilities are known, while the authors' code estimates them; all methods use the same
      learning rates
  seeds: 10
  last: 3
  target: {metric: test_accuracy, value: 0.9}
  claims:
    - says: with IID data, stale updates change the accuracy by at most half a percentage point
      metric: test_accuracy
      of: "fedstale:beta=0.8"
      within: "fedavg:normalise=inverse_probability"
      by: 0.005
    - says: FedVARP's update has a lower variance than FedAvg's even with IID data
      metric: probe_variance
      of: "fedvarp:normalise=inverse_probability"
      below: "fedavg:normalise=inverse_probability"
  hours: {full: 0.02, quick: 0.005}
  quick: {rounds: 150, card.seeds: 3}
