# yaml-language-server: $schema=../schema.json
# FOCUS's convex experiment: least squares on 16 clients, with three local steps on all of a client's 500 rows.
#
#   fedsim reproduce ying2025-convex
#
# The authors' loss is half the sum of squares, and fedsim's is their mean, so each rate is 250 times theirs.
# The test loss is the squared distance to the optimum, divided by the optimum's squared norm.

name: ying2025-convex
seed: 1
rounds: 500

data: {dataset: "fedsim.cards.focus:least_squares", partition: {kind: natural}}

model: {name: "fedsim.cards.focus:linear_from_zero", init: module}

task: {loss: mse}

client: {local_epochs: 3, batch_size: 500, lr: 0.15}

strategy: {name: focus}

compare:
  - {name: focus}
  - {name: fedavg}

across:
  cohort:
    - {name: all, participation: {kind: full}, rounds: 100}
    - {name: uniform, participation: {kind: uniform, size: 4}, client.lr: 0.0375}
    - name: unequal
      participation: {kind: full, select: {how: "fedsim.cards.focus:UnequalChances", size: 4}}
      client.lr: 0.025

evaluate: {every: 2}

engine: {nodes: 1}

card:
  title: FOCUS on least squares, with all clients, four uniform ones, or four of unequal chances
  source:
    paper: FOCUS, NeurIPS 2025, arXiv 2503.20117 (only its code was read)
    code: github.com/BichengYing/FedASL (figures/focus.ipynb)
    commit: 72ea664
  ours:
    - the test loss is the squared relative distance to the optimum
    - >-
      fedsim trains in float32, and the notebook in float64, where FOCUS falls below a relative distance of 1e-10. The
      target here is 1e-5, and the last value must be below 1e-6
    - >-
      the reference values are not printed in the paper. They come from running the notebook, as means over 20 draws of
      the cohorts. The tolerances are about three standard errors of a mean of five such runs
    - with all clients, the runs end after 100 rounds instead of 500, because both methods have long stopped moving
    - the data and the chances are the authors', and the cohorts are drawn by fedsim
    - the notebook's FedAU, SCAFFOLD, ProxSkip and MIFA are left out
  seeds: 5
  baseline: fedavg
  target: {metric: test_loss, value: 1.0e-10}
  published:
    - {of: focus, setting: all, metric: rounds_to_target, value: 22, tolerance: 2, where: the notebook}
    - {of: focus, setting: uniform, metric: rounds_to_target, value: 101, tolerance: 11, where: the notebook}
    - {of: focus, setting: unequal, metric: rounds_to_target, value: 116, tolerance: 20, where: the notebook}
    - {of: fedavg, setting: all, metric: test_loss, value: 1.05e-8, tolerance: 1.0e-10, where: the notebook}
    - {of: fedavg, setting: uniform, metric: test_loss, value: 5.3e-7, tolerance: 2.5e-7, where: the notebook}
    - {of: fedavg, setting: unequal, metric: test_loss, value: 9.9e-7, tolerance: 4.0e-7, where: the notebook}
  claims:
    - {says: FOCUS ends within a relative distance of 1e-6 from the optimum, metric: test_loss, of: focus, below: 1.0e-12}
    - {says: FedAvg ends at a relative distance above 5e-5, metric: test_loss, of: fedavg, above: 2.5e-9}
  hours: {full: 0.04, quick: 0.005}
  quick: {rounds: 60, card.seeds: 2}
