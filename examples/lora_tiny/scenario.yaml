# Only the adapter is trained and sent to the server: 4 x (64 + 10) of the 5,106 parameters.
name: lora-tiny
seed: 1
rounds: 30
data: {dataset: digits, clients: 20, partition: {kind: iid}}
model: {name: ./net.py:Adapted, width: 64, rank: 4}
client: {local_steps: 5, batch_size: 16, lr: 0.5}
participation: {kind: bernoulli, probabilities: 0.5}
strategy: {name: fedavg}
evaluate: {every: 10}
