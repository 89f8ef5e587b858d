# FedAMP: each client receives its own model. `last_seen_accuracy_mean` scores the clients' models.
name: fedamp
seed: 1
rounds: 30
data: {dataset: digits, clients: 12, partition: {kind: dirichlet, alpha: 0.3}, test_per_client: 0.2}
model: {name: mlp, hidden: [32]}
client: {local_steps: 10, batch_size: 16, lr: 0.1}
participation: {kind: bernoulli, probabilities: 0.7}
strategy: {name: ./fedamp.py:FedAMP, weights: uniform}
evaluate: {every: 10, clients: all, last_seen: true}
checkpoint: {every: 10}
