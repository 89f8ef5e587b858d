# yaml-language-server: $schema=../schema.json
# Like fedstale-digits.yaml, but the less available half of the clients takes part in 20% of the rounds instead of 2%.
#
#   fedsim reproduce fedstale-digits-mild

extends: fedstale-digits.yaml
name: fedstale-digits-mild

participation:
  kind: groups
  groups:
    - {share: 0.5, process: {kind: full}}
    - {share: 0.5, process: {kind: bernoulli, probabilities: 0.2}}

card:
  title: FedStale on the digits dataset, where half of the clients take part in 20% of the rounds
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
    - says: stale updates improve the accuracy if participation is only mildly unequal
      metric: test_accuracy
      of: "fedstale:beta=0.8"
      above: "fedavg:normalise=inverse_probability"
    - says: FedVARP's update has a lower variance than FedAvg's
      metric: probe_variance
      of: "fedvarp:normalise=inverse_probability"
      below: "fedavg:normalise=inverse_probability"
  hours: {full: 0.02, quick: 0.005}
  quick: {rounds: 150, card.seeds: 3}
