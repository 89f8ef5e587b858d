# yaml-language-server: $schema=../schema.json
name: meter-forecast
rounds: 60
data:
  dataset: table
  path: meters.csv
  client: meter
  time: time
  window: 24  # One day of readings predicts the next hour.
  label: load
  features: [load, temperature]
  normalise: client
  scale_label: true
model: {name: lstm, hidden: 16}
client: {local_steps: 4, batch_size: 16, lr: 0.2}
participation:  # The four shops are rarely online.
  kind: bernoulli
  probabilities: [0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.15, 0.15, 0.15, 0.15]
evaluate: {every: 10}
compare:
  - {name: fedavg, weights: uniform}
  - fedvarp
  - {name: fedstale, probabilities: estimated, label: FedStale}
  - fedau
  - {name: gossip, preset: churn, label: Gossip}
seeds: 3
