# yaml-language-server: $schema=../schema.json
# Compares plain gossip, corrected gossip, a common initialization and FedAvg on the synthetic dataset, with five layers
# and a small-world graph.

name: gossip-synthetic-5-layers
seed: 1
rounds: 150

data: {dataset: synthetic, clients: 40}

model: {name: mlp, hidden: [64, 64, 64, 64]}

client: {local_steps: 2, batch_size: 16, lr: 0.05}

strategy: {name: gossip, preset: corrected, topology: {kind: watts_strogatz, neighbours: 8}, weights: uniform}

compare:
  - {name: gossip, preset: plain, topology: {kind: watts_strogatz, neighbours: 8}}
  - {name: gossip, preset: corrected, topology: {kind: watts_strogatz, neighbours: 8}}
  - {name: gossip, preset: plain, topology: {kind: watts_strogatz, neighbours: 8}, initialisation: common}
  - {name: fedavg}

evaluate: {every: 5}
