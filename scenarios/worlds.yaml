# yaml-language-server: $schema=schema.json
# Does FedStale's best beta depend on how rarely clients participate, or on how noisy their updates are?
#
#   fedsim phase scenarios/worlds.yaml --x participation.probabilities=0.05..0.8 --y client.batch_size=1..64 \
#     --grid 3x4 --family fedstale:beta=0,0.5,1 --seeds 8
#
# This command plots the best beta for each combination of the two. It takes a few minutes.

name: digits
seed: 1
rounds: 100

data:
  dataset: digits
  clients: 50
  partition: {kind: dirichlet, alpha: 2}

model: {name: linear}
client: {local_steps: 1, batch_size: 8, lr: 0.1}

participation: {kind: bernoulli, probabilities: 0.2}
strategy: {name: fedstale, beta: 0.5, probabilities: known, weights: uniform}

evaluate: {every: 100}
