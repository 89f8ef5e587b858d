# FedIns on a tiny random backbone, which needs no download. Only the pool is trained and sent to the server.
name: fedins
seed: 1
rounds: 10
data: {dataset: digits, clients: 5, partition: {kind: dirichlet, alpha: 0.2}}
model: {name: ./net.py:tiny, pools: 25, chosen: 3}
client: {local_steps: 20, batch_size: 16, lr: 0.5, hooks: [{name: ./net.py:KeyLoss}]}
strategy: {name: fedavg, weights: uniform}
evaluate: {every: 5}
