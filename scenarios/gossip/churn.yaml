# yaml-language-server: $schema=../schema.json
# Gossip when a tenth of the clients are present: `preset: churn`, and each of its three parts left out.

name: rare-gossip
seed: 1
rounds: 200

data: {dataset: digits, clients: 100, partition: {kind: dirichlet, alpha: 0.1}}

model: {name: mlp, hidden: [32, 32]}

client: {local_steps: 5, batch_size: 16, lr: 0.3}

participation: {kind: bernoulli, probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}}

strategy: {name: gossip, preset: churn, weights: uniform}

compare:
  - {name: fedavg}
  - {name: churn, strategy: {name: gossip, preset: churn}}
  - {name: fixed graph, strategy: {name: gossip, preset: churn, topology: {kind: regular, degree: 4}}}
  - {name: no pull, strategy: {name: gossip, preset: churn, rejoin: keep}}
  - {name: no correction, strategy: {name: gossip, preset: churn, correction: none}}
  - {name: corrected ring, strategy: {name: gossip, preset: corrected}}

evaluate: {every: 200}
