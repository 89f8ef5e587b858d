# yaml-language-server: $schema=../schema.json
# Gossip among 50 independently initialized clients on a random 8-regular graph. Plain averaging shrinks the variance of
# the weights, and training stalls. The variance correction restores it and does as well as a common initialization.
# `fedsim compare` runs these three and the FedAvg reference on the same data and clients.

name: gossip-digits-3-layers
seed: 1
rounds: 150

data: {dataset: digits, clients: 50}

model: {name: mlp, hidden: [64, 64]}

client: {local_steps: 1, batch_size: 16, lr: 0.1}

strategy: {name: gossip, preset: corrected, topology: {kind: regular, degree: 8}}

compare:
  - {name: gossip, preset: plain, topology: {kind: regular, degree: 8}}
  - {name: gossip, preset: corrected, topology: {kind: regular, degree: 8}}
  - {name: gossip, preset: plain, topology: {kind: regular, degree: 8}, initialisation: common}
  - {name: fedavg}

evaluate: {every: 5}
