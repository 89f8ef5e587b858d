# yaml-language-server: $schema=../schema.json
# Tests the claims of the FedVARP paper on synthetic(1, 1) data, in minutes, with 5 of 100 clients per round.
#
#   fedsim reproduce fedvarp-synthetic

name: fedvarp-synthetic
seed: 1
rounds: 300

data: {dataset: synthetic, clients: 100, alpha: 1.0, beta: 1.0}

model: {name: linear}

client: {local_steps: 10, batch_size: 10, lr: 0.03}

participation: {kind: uniform, size: 5}

strategy: {name: fedvarp}

compare:
  - {name: fedavg}
  - {name: fedvarp}
  - {name: mifa}

evaluate: {every: 10}

probe: {every: 50, draws: 100}

card:
  title: FedVARP on synthetic(1, 1) data, with 5 of 100 clients per round
  source:
    paper: >-
      FedVARP: Jhunjhunwala, Sharma, Nagarkatti, Joshi, "FedVARP: Tackling the Variance Due to Partial Client
      Participation in Federated Learning", UAI 2022, arXiv 2207.14130
  ours:
    - the data, the model, the numbers of clients and rounds, and the learning rates differ from the paper, so that the
      experiment runs offline in minutes
    - all methods use the same learning rates; the paper tunes them for each method
  seeds: 10
  last: 3
  target: {metric: test_accuracy, value: 0.7}
  claims:
    - says: FedVARP's update has a lower variance than FedAvg's if few clients take part
      metric: probe_variance
      of: fedvarp
      below: fedavg
    - says: FedVARP needs fewer rounds than FedAvg
      metric: rounds_to_target
      of: fedvarp
      below: fedavg
    - says: FedVARP needs fewer rounds than MIFA
      metric: rounds_to_target
      of: fedvarp
      below: mifa
    - says: FedVARP has a higher final accuracy than FedAvg
      metric: test_accuracy
      of: fedvarp
      above: fedavg
  hours: {full: 0.012, quick: 0.005}
  quick: {rounds: 150, card.seeds: 3}
