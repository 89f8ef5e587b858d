# yaml-language-server: $schema=../schema.json
# Like digits-3-layers, but with five layers and heterogeneous clients. Deeper networks suffer more: plain averaging of
# independently initialized models stays at chance level.

name: gossip-digits-5-layers
seed: 1
rounds: 150

data: {dataset: digits, clients: 50, partition: {kind: dirichlet, alpha: 0.5}}

model: {name: mlp, hidden: [64, 64, 64, 64]}

client: {local_steps: 1, batch_size: 16, lr: 0.1}

strategy: {name: gossip, preset: corrected, topology: {kind: regular, degree: 8}, weights: uniform}

compare:
  - {name: gossip, preset: plain, topology: {kind: regular, degree: 8}}
  - {name: gossip, preset: corrected, topology: {kind: regular, degree: 8}}
  - {name: gossip, preset: plain, topology: {kind: regular, degree: 8}, initialisation: common}
  - {name: fedavg}

evaluate: {every: 5}
