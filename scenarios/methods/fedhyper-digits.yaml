# yaml-language-server: $schema=../schema.json
# FedHyper (Wang et al., ICLR 2024) adapts a learning rate that starts far too small: the server's (G), the clients'
# initial rate (SL), or both. `fedsim compare scenarios/methods/fedhyper-digits.yaml --seeds 5`

name: fedhyper on digits

rounds: 60

data: {dataset: digits, clients: 20, partition: {kind: dirichlet, alpha: 0.3}}

model: {name: linear}

client: {local_steps: 5, batch_size: 16, lr: 0.01}

participation: {kind: uniform, size: 5}

strategy: {name: fedavg, correction: {name: fedhyper, bound: 10}, weights: uniform}

evaluate: {every: 10}

compare:
  - {name: fedavg}
  - {name: fedavg, server_optimizer: {kind: fedhyper, bound: 10}}
  - {name: fedavg, correction: {name: fedhyper, bound: 10}}
  - {name: fedavg, server_optimizer: {kind: fedhyper, bound: 10}, correction: {name: fedhyper, bound: 10}}
