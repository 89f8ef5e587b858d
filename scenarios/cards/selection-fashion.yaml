# yaml-language-server: $schema=../schema.json
# What does each selector gain, and whom does it starve? About 30 of 100 clients are available in a round, with a
# probability that depends on their labels, and the server selects 8. The clients' speeds differ widely.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce selection-fashion

name: selection-fashion
seed: 1
rounds: 100

data:
  dataset: fashion-mnist
  clients: 100
  partition: {kind: dirichlet, alpha: 0.3}
  test_per_client: 0.2

model: {name: linear}

client: {local_steps: 5, batch_size: 32, lr: 0.02}

participation:
  kind: markov
  probabilities: {law: label_dirichlet, alpha: 0.3, mean: 0.3, min: 0.02}

devices:
  steps_per_s: {law: lognormal, median: 10, sigma: 1}

compare:
  - {name: uniform, participation.select: {how: uniform, size: 8}}
  - {name: oldest, participation.select: {how: oldest, size: 8}}
  - {name: power of choice, participation.select: {how: power_of_choice, size: 8}}
  - {name: power of last loss, participation.select: {how: power_of_choice, size: 8, loss: last}}
  - {name: Oort, participation.select: {how: oort, size: 8}}
  - name: optimal with 1/p
    participation.select: {how: optimal, size: 8}
    strategy: {name: fedavg, normalise: inverse_probability}
  - {name: all available with 1/p, strategy: {name: fedavg, normalise: inverse_probability}}

evaluate: {every: 10, clients: all}

card:
  title: Client selection under unequal availability
  source:
    paper: >-
      Power of choice (Cho, Wang, Joshi), Oort (Lai, Zhu, Madhyastha, Chowdhury) and optimal client sampling (Chen,
      Horváth, Richtárik) (not read; only the methods are used)
    code: SymbioticLab/Oort
    commit: 05a3aa1
  ours:
    - the experiment and its claims are fedsim's own, not the papers'
    - the model is linear, and one learning rate serves all selectors without tuning
    - the rule is plain FedAvg, except where a label says 1/p
  seeds: 5
  last: 3
  claims:
    - says: oldest selects the rarest tenth of the clients more often
      metric: places_by_tenth.1
      of: oldest
      above: uniform
    - says: oldest gives a better model than uniform selection
      of: oldest
      above: uniform
    - says: power of choice gives a better model than uniform selection
      of: power of choice
      above: uniform
    - says: power of choice pays for its questions with time
      metric: virtual_s
      of: power of choice
      above: uniform
    - says: Oort needs less time than uniform selection
      metric: virtual_s
      of: Oort
      below: uniform
    - says: Oort gives a better model than uniform selection
      of: Oort
      above: uniform
    - says: with 8 uploads a round, optimal sampling loses at most 2 points against all available clients
      of: optimal with 1/p
      above: all available with 1/p
      by: -0.02
  hours: {full: 0.04, quick: 0.01}
  quick: {rounds: 30, card.seeds: 2}
