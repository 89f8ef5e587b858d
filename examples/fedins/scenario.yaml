# Only the pools, keys and head are trained and sent to the server. The backbone is frozen.
name: fedins
seed: 1
rounds: 30
data: {dataset: digits, clients: 10, partition: {kind: dirichlet, alpha: 0.5}}
model: {name: ./net.py:FedIns, pools: 8, chosen: 3}
client: {local_steps: 10, batch_size: 16, lr: 0.3}
participation: {kind: bernoulli, probabilities: 0.5}
strategy: {name: fedavg, normalise: participants}
evaluate: {every: 10}
