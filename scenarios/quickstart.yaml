# yaml-language-server: $schema=schema.json
# 100 clients with non-IID data (a few labels each). Their labels determine how often they are available.
# FedStale corrects each new update with half of the same client's previous update.

name: quickstart
seed: 1
rounds: 300

data:
  dataset: digits                             # 1,797 real 8x8 images
  clients: 100
  partition: {kind: dirichlet, alpha: 0.1}

model: {name: mlp, hidden: [64]}

client: {local_steps: 5, batch_size: 16, lr: 0.2}

participation:
  kind: bernoulli
  probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}

strategy: {name: fedstale, beta: 0.5, weights: uniform}

evaluate: {every: 20}

engine: {kind: auto, nodes: 4}               # serial, processes and ray give bitwise identical results
