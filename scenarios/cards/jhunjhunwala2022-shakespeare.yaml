# yaml-language-server: $schema=../schema.json
# FedVARP's text experiment (Jhunjhunwala et al., UAI 2022): Shakespeare next-character prediction, 5 roles per round.
#
#   fedsim data get shakespeare
#   fedsim reproduce jhunjhunwala2022-shakespeare

name: jhunjhunwala2022-shakespeare
seed: 1
rounds: 1000

data: {dataset: shakespeare, window: 80}

model: {name: embedding-gru, embedding: 8, hidden: 100}

client: {local_steps: 5, batch_size: 16, lr: 0.5}

participation: {kind: uniform, size: 5}

strategy: {name: fedvarp}

compare:
  - {name: fedavg}
  - {name: fedvarp}
  - {name: mifa}

evaluate: {every: 20}

probe: {every: 50, draws: 50}

card:
  title: FedVARP on Shakespeare, with 5 clients (speaking roles) per round
  source:
    paper: >-
      FedVARP: Jhunjhunwala, Sharma, Nagarkatti, Joshi, "FedVARP: Tackling the Variance Due to Partial Client
      Participation in Federated Learning", UAI 2022, arXiv 2207.14130 (its curves were not read)
  ours:
    - the model, the context window, the local training, the number of rounds, the learning rates and the target
      accuracy are our choice
    - the clients are the 1,083 roles with at least 120 characters of text in Project Gutenberg's edition; the paper
      has 1,089
  seeds: 3
  last: 3
  target: {metric: test_accuracy, value: 0.35}
  claims:
    - {says: FedVARP's update has a lower variance than FedAvg's, metric: probe_variance, of: fedvarp, below: fedavg}
    - {says: FedVARP needs fewer rounds than FedAvg, metric: rounds_to_target, of: fedvarp, below: fedavg}
    - {says: FedVARP has a higher final accuracy than FedAvg, of: fedvarp, above: fedavg}
  hours: {full: 5, quick: 0.1}
  quick: {rounds: 40, evaluate.every: 10, probe: null, card.last: 1, card.target.value: 0.2, card.claims.0.metric: update_variance}
