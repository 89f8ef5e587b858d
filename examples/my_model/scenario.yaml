# A custom model with batch normalization and dropout, trained with FedStale and intermittently available clients.
name: my-model
seed: 1
rounds: 20
data: {dataset: digits, clients: 20, partition: {kind: dirichlet, alpha: 0.3}}
model:
  name: ./net.py:Net
  hidden: 32
  buffers: average # how the running statistics are handled: average, local or frozen
client: {local_epochs: 1, batch_size: 16, lr: 0.1}
participation: {kind: markov, probabilities: 0.5, activation: 0.2}
strategy: {name: fedstale}
evaluate: {every: 5}
checkpoint: {every: 5}
