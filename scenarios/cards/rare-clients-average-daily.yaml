# yaml-language-server: $schema=../schema.json
# The question of rare-clients-average under `daily`, for which rare-clients chose other settings.
#
#   fedsim data get cifar10
#   fedsim reproduce rare-clients-average-daily

extends: rare-clients-average.yaml
name: rare-clients-average-daily

compare:
  - {name: Gossip with balance, strategy: {name: gossip, preset: rare, evaluate_nodes: 3}}
  - {name: FedAvg with average, strategy: {name: fedavg, server_lr: 2}, server: {average_rounds: 100}}
  - {name: FedAU with average, strategy: {name: fedau, cutoff: 100}, client: {lr: 0.1}, server: {average_rounds: 100}}

across:
  availability:
    - name: daily
      participation: {kind: cyclic, probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}, period: 100}

card:
  title: Gossip against the average models of FedAvg and FedAU, on CIFAR-10 with daily windows
