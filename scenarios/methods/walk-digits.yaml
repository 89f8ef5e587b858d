# yaml-language-server: $schema=../schema.json
# SA-SRRW (Hu, Doshi and Eun, ICLR 2024): a random walk carries the model over a sparse graph, and each visited client
# takes one step. A plain walk (alpha 0) often returns to recent clients, while a self-repellent walk visits clients
# more evenly. `fedsim compare scenarios/methods/walk-digits.yaml --seeds 5`
# The method's theorem needs 0.5 < gamma < exponent <= 1.

name: walk on digits

rounds: 10000

data: {dataset: digits, clients: 20, partition: {kind: dirichlet, alpha: 0.1}}

model: {name: linear}

client: {local_steps: 1, batch_size: 16, lr: 2, schedule: {kind: power, exponent: 0.8}}

participation: {kind: walk, topology: {kind: ring}, alpha: 5, gamma: 0.51}

strategy: {name: fedavg, normalise: participants, weights: uniform}

evaluate: {every: 500}

compare:
  - {name: plain walk, participation: {kind: walk, topology: {kind: ring}, alpha: 0, gamma: 0.51}}
  - {name: alpha 5, participation: {kind: walk, topology: {kind: ring}, alpha: 5, gamma: 0.51}}
