# yaml-language-server: $schema=../schema.json
# Gossip on graphs that mix quickly or slowly. Compare the metrics spectral_gap and consensus_distance.
# `fedsim sweep` runs every graph with plain averages and with the variance correction.

name: gossip-topologies
seed: 1
rounds: 200

data: {dataset: synthetic, clients: 40}

model: {name: mlp, hidden: [32, 32]}

client: {local_steps: 2, batch_size: 16, lr: 0.05}

strategy: {name: gossip, preset: corrected, weights: uniform}

sweep:
  strategy.topology:
    - {kind: regular, degree: 8}
    - {kind: watts_strogatz, neighbours: 8, rewire: 0.1}
    - {kind: barabasi_albert, edges: 4}
    - {kind: ring}
  strategy.correction: [none, variance]

evaluate: {every: 10}
