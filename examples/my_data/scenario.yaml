# A custom dataset from one function: three classes, split non-IID over 20 intermittently available clients.
name: my-data
seed: 1
rounds: 20
data: {dataset: ./data.py:load, noise: 0.4, clients: 20, partition: {kind: dirichlet, alpha: 0.3}}
model: {name: mlp, hidden: [16]}
client: {local_epochs: 1, batch_size: 16, lr: 0.1}
participation: {kind: markov, probabilities: 0.5, activation: 0.2}
strategy: {name: fedstale}
evaluate: {every: 5}
checkpoint: {every: 5}
