# yaml-language-server: $schema=../schema.json
# Asynchronous gossip on a scale-free graph, with intermittently available clients. Each client trains every 1 to 3 time
# steps and sends its model to its neighbors. It averages its model with theirs once two models have arrived.
# Messages take up to 3 time steps, and 10% are lost.

name: gossip-asynchronous
seed: 1
rounds: 300

data: {dataset: digits, clients: 50, partition: {kind: dirichlet, alpha: 0.5}}

model: {name: mlp, hidden: [64, 64]}

client: {local_steps: 1, batch_size: 16, lr: 0.1}

participation: {kind: markov, probabilities: 0.8}

strategy:
  name: gossip
  weights: uniform
  preset: corrected
  topology: {kind: barabasi_albert, edges: 4}
  asynchronous:
    interval: [1, 3]
    buffer: 2
    delay: {kind: uniform, low: 0, high: 3}
    loss: 0.1

evaluate: {every: 10}
