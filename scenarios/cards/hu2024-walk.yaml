# yaml-language-server: $schema=../schema.json
# The self-repellent walk on five quadratics: the error of the model falls as alpha grows.
#
#   fedsim reproduce hu2024-walk
#
# With the rate 1/r, the model is the mean of the visited centers, so its error is that of the visit frequencies.
# fedsim/participation/processes/walk.py derives its limit.

name: hu2024-walk
seed: 1
rounds: 2000

data:
  dataset: quadratic
  centers: [[1, 0, 0, 0, 0], [0, 1, 0, 0, 0], [0, 0, 1, 0, 0], [0, 0, 0, 1, 0], [0, 0, 0, 0, 1]]

model: {name: point, init: [0, 0, 0, 0, 0]}

client: {local_steps: 1, lr: 1, schedule: {kind: power, exponent: 1}}

participation: {kind: walk, topology: {kind: ring}, alpha: 0, gamma: 0.51}

strategy: {name: fedavg, normalise: participants}

compare:
  - {name: alpha 0, participation.alpha: 0}
  - {name: alpha 2, participation.alpha: 2}
  - {name: alpha 8, participation.alpha: 8}

evaluate: {every: 500, update_variance: false}

engine: {nodes: 1}

card:
  title: The self-repellent walk on a ring of five quadratics, against the limit of its error
  source:
    paper: >-
      Hu, Doshi, Eun, "Accelerating Distributed Stochastic Optimization via Self-Repellent Random Walks", ICLR 2024,
      arXiv 2401.09665 (its text was not read)
  ours:
    - the problem is ours, chosen so that the limit of the error has a closed form
    - >-
      the reference values are not the paper's. Each is the mean norm of the Gaussian limit that fedsim derives for the
      walk, at 2,000 rounds. Its mean square times the number of rounds is 0.800, 0.080 and 0.0124
    - >-
      single distances vary by 36 to 48%, so the tolerance is 45% of the value, or at least three standard errors of the
      mean. The factor of 4 for each doubling of alpha holds only for a large alpha, and is not tested
  seeds: 10
  published:
    - {of: alpha 0, metric: distance, value: 0.0180, tolerance: 0.0081, where: the limit}
    - {of: alpha 2, metric: distance, value: 0.00589, tolerance: 0.0027, where: the limit}
    - {of: alpha 8, metric: distance, value: 0.00234, tolerance: 0.0011, where: the limit}
  claims:
    - {says: alpha 2 ends closer to the optimum than the plain walk, metric: distance, of: alpha 2, below: alpha 0}
    - {says: alpha 8 ends closer to the optimum than alpha 2, metric: distance, of: alpha 8, below: alpha 2}
  hours: {full: 0.03, quick: 0.005}
  quick: {rounds: 500, card.seeds: 3}
