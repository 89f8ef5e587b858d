# An unmodified Flower ClientApp, trained with FedStale and intermittently available clients.
name: flower-client
rounds: 20
data: {dataset: digits, clients: 10, partition: {kind: iid}} # sets the clients and test set; the app loads its own data
model: {name: ./app/digits/task.py:Net} # the app receives this model's state_dict
client: {app: ./app, run_config: {local-epochs: 2}}
participation: {kind: markov, probabilities: 0.5, activation: 0.2}
strategy: {name: fedstale, beta: 0.5}
probe: {every: 2}
evaluate: {every: 2}
checkpoint: {every: 2}
