# yaml-language-server: $schema=../../scenarios/schema.json
name: flights
rounds: 336  # One week.
data:
  dataset: table
  path: flights.csv
  client: aircraft
  time: departure
  test_after: 2013-11-01
  label: air_time  # In minutes.
  features: [origin, dest, distance, hour, winter]
  normalise: channel
  scale_label: true
model: {name: mlp, hidden: [32], init: torch}
task: {score: mae}
client: {local_steps: 5, batch_size: 32, lr: 0.05}
participation:
  kind: trace
  file: online.csv
  columns: {client: aircraft, start: start, end: end}
  between: ["2013-01-07", "2013-10-28"]
  round_s: 1800
  offset_s: random
evaluate: {every: 12}
compare: [fedavg, centralized, local]
tune: auto
seeds: 3
engine: {nodes: 1}
