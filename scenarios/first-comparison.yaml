# yaml-language-server: $schema=schema.json
name: first-comparison
rounds: 100
data: {dataset: digits, clients: 100, partition: {kind: dirichlet, alpha: 0.1}}
model: {name: mlp, hidden: [32]}
client: {local_steps: 5, batch_size: 16, lr: 0.2}
participation:  # A client's labels decide how often it is available.
  kind: bernoulli
  probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}
compare:
  - {name: fedavg, weights: uniform}
  - fedavgm
  - fedavg_muon
  - fedvarp
  - {name: fedstale, probabilities: estimated, label: FedStale}
  - fedau
  - {name: fedstale_recent, server_optimizer: {kind: muon}, label: FedStale-recent with Muon}
  - {name: gossip, preset: churn, evaluate_nodes: 10, label: Gossip}
tune: auto  # Each method searches for its learning rates until little is left to gain.
seeds: 10
engine: {nodes: 1}  # Runs this small are faster without splitting their clients.
