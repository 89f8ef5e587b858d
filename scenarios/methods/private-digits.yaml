# yaml-language-server: $schema=../schema.json
# Differential privacy with clipped updates and Gaussian noise (McMahan et al., ICLR 2018): accuracy against epsilon.
#
#   fedsim compare scenarios/methods/private-digits.yaml --seeds 5

name: noise on digits

rounds: 40

data: {dataset: digits, clients: 100}

model: {name: linear}

client: {local_steps: 5, batch_size: 16, lr: 0.1, clip_update: 0.3}

participation: {kind: uniform, size: 20}

strategy: {name: fedavg, server_noise: 1.0, dp_delta: 0.001}

compare:
  - {name: none, strategy: {name: fedavg}}
  - {name: noise 1, strategy: {name: fedavg, server_noise: 1.0, dp_delta: 0.001}}
  - {name: noise 2, strategy: {name: fedavg, server_noise: 2.0, dp_delta: 0.001}}
  - {name: noise 4, strategy: {name: fedavg, server_noise: 4.0, dp_delta: 0.001}}
  - {name: noise 8, strategy: {name: fedavg, server_noise: 8.0, dp_delta: 0.001}}

evaluate: {every: 40}
