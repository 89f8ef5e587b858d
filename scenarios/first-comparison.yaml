# yaml-language-server: $schema=schema.json
name: first-comparison
rounds: 100
data: {dataset: digits, clients: 100, partition: {kind: dirichlet, alpha: 0.1}}
model: {name: linear}
client: {local_steps: 5, batch_size: 16, lr: 0.2}
participation:  # A client's labels decide how often it is available.
  kind: bernoulli
  probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}
compare: [fedavg, fedau, mifa, fedvarp, {name: fedstale, probabilities: estimated}]
tune: {budget: 24}  # Each method gets 24 runs to find its client and server rates.
