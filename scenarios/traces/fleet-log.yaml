# yaml-language-server: $schema=../schema.json
# The five main strategies on the log of a simulated fleet, which simulate_log.py wrote.
name: fleet-log
rounds: 200
data: {dataset: digits, clients: 40, partition: {kind: dirichlet, alpha: 0.1}}
model: {name: mlp, hidden: [32]}
client: {local_steps: 5, batch_size: 16, lr: 0.05}
participation:
  kind: trace
  file: fleet-log.csv
  columns: {client: vehicle, start: parked, end: left}
  round_s: 1800
  between: ["2024-03-04", "2024-03-18"]
  assign: random  # Each client follows one van, chosen at random.
  offset_s: random  # Each seed starts at another time.
  dropouts: true  # A van that leaves during a round does not reply.
server: {average_rounds: 48}  # The result is an average over about one day of models.
evaluate: {every: 20}
probe: {every: 20, draws: 50, family: [fedavg]}  # On a log, only the probe shows how much the updates vary.
compare:
  - {name: fedavg, weights: uniform}
  - fedvarp
  - {name: fedstale, probabilities: estimated, cutoff: 50, label: FedStale}
  - fedau
  - {name: gossip, preset: rare, initialisation: common, evaluate_nodes: 10, label: Gossip}
seeds: 5
engine: {nodes: 1}
