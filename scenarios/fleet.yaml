# yaml-language-server: $schema=schema.json
# Five hospitals that are always there, and many slow phones that come and go.

name: fleet
seed: 1
rounds: 60

data:
  dataset: digits
  clients: 50
  partition: {kind: dirichlet, alpha: 0.5}
validation: 0.2                              # each client keeps examples to be scored on

model: {name: mlp, hidden: [64]}

client: {local_steps: 10, batch_size: 16, lr: 0.1}

groups:
  hospitals: {size: 5, participation: full, devices: {steps_per_s: 200}}
  phones:                                    # all other clients
    participation: {kind: markov, probabilities: 0.05}
    devices: {steps_per_s: {law: lognormal, median: 5, sigma: 0.5}}
    client: {local_steps: 5}

devices: {deadline_s: 1, late: partial}      # a slow phone sends the steps that it has finished

evaluate: {every: 10, clients: all}

compare: [{name: fedavg, weights: uniform}, fednova, fedau]
seeds: 3
