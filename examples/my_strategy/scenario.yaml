# A custom strategy: average the participants' updates, with a decaying server step.
name: my-strategy
seed: 1
rounds: 20
data: {dataset: digits, clients: 20, partition: {kind: dirichlet, alpha: 0.3}}
model: {name: linear}
client: {local_epochs: 1, batch_size: 16, lr: 0.1}
participation: {kind: markov, probabilities: 0.5, activation: 0.2}
strategy: {name: ./rule.py:Fading, fade: 0.05}
evaluate: {every: 5}
checkpoint: {every: 5}
