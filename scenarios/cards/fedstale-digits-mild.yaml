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
  title: FedStale's claims on real digits, half of the clients in one round of five
  source:
    paper: >-
      FedStale: Rodio, Neglia, "FedStale: leveraging stale client updates in federated learning", ECAI 2024,
      arXiv 2405.04171
    code: github.com/arodio/FedStale (paper_experiments/mnist/run.sh)
    commit: 044994e2ad652d7243ed40b203228f6d4dded85c
  ours:
    - data, model, rounds and step sizes, so that it runs in minutes and offline
    - probabilities are known, which the authors' code estimates; all lines use the same step sizes
  seeds: 10
  last: 3
  target: {metric: test_accuracy, value: 0.9}
  claims:
    - says: where participation is mildly unequal, stale updates help
      metric: test_accuracy
      of: "fedstale:beta=0.8"
      above: "fedavg:normalise=inverse_probability"
    - says: FedVARP's update varies less than FedAvg's
      metric: probe_variance
      of: "fedvarp:normalise=inverse_probability"
      below: "fedavg:normalise=inverse_probability"
  hours: {full: 0.02, quick: 0.005}
  quick: {rounds: 150, card.seeds: 3}
