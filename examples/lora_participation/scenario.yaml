# FedAvg, 1/p weighting and FedStale, each with FedIT and FFA-LoRA, under unequal participation. A network that was
# pretrained on MNIST is adapted to the UCI digits. Half of the clients take part in 90% of the rounds, the others in 10%.
#
#   fedsim compare scenario.yaml --seeds 10
#
# Each method has the best learning rate of 0.1, 0.3, 1 and 3 for 1/p weighting, on validation data of another seed.

name: lora-participation
rounds: 100

data: {dataset: digits, clients: 20, partition: {kind: dirichlet, alpha: 0.1}}

model:
  name: ./net.py:Net
  init: {file: base.safetensors}
  lora: {rank: 4, alpha: 4, targets: all-linear}

client: {local_steps: 5, batch_size: 16, lr: 1.0, clip_norm: 1}

participation:
  kind: bernoulli
  probabilities: {law: two_level, share: 0.5, high: 0.9, low: 0.1}

evaluate: {every: 20}

probe: {every: 20, draws: 50, family: [{name: fedavg, normalise: inverse_probability}]}

engine: {nodes: 1}

compare:
  - {name: "FedAvg, fedit", strategy: {name: fedavg}}
  - {name: "1/p, fedit", strategy: {name: fedavg, normalise: inverse_probability}}
  - {name: "FedStale, fedit", strategy: {name: fedstale, beta: 0.5}}
  - name: FedAvg, ffa
    strategy: {name: fedavg}
    model: {lora: {method: ffa}}
    client: {lr: 3.0}
  - name: 1/p, ffa
    strategy: {name: fedavg, normalise: inverse_probability}
    model: {lora: {method: ffa}}
    client: {lr: 3.0}
  - name: FedStale, ffa
    strategy: {name: fedstale, beta: 0.5}
    model: {lora: {method: ffa}}
    client: {lr: 3.0}
