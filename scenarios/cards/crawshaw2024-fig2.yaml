# yaml-language-server: $schema=../schema.json
# The Amplified SCAFFOLD experiment (Crawshaw & Liu, NeurIPS 2024): Fashion-MNIST, with five client groups that take turns.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce crawshaw2024-fig2
#
# The step sizes are the authors' (run_scripts/fashion_logreg.py in their code). The groups hold different labels.

name: crawshaw2024-fig2
seed: 1
rounds: 2000

data:
  dataset: fashion-mnist
  clients: 250
  partition: {kind: similarity, share: 0.05}
  normalise: {mean: [0.1307], std: [0.3081]}

model: {name: linear, init: torch}

client: {local_steps: 30, batch_size: 16, lr: 0.0001, drop_last: true, carry_batches: true}

participation:
  kind: all_of
  processes:
    - {kind: cyclic, probabilities: 0.2, period: 20, phase: turns}
    - kind: groups
      groups:
        - {size: 50, process: {kind: uniform, size: 10}}
        - {size: 50, process: {kind: uniform, size: 10}}
        - {size: 50, process: {kind: uniform, size: 10}}
        - {size: 50, process: {kind: uniform, size: 10}}
        - {size: 50, process: {kind: uniform, size: 10}}

strategy: {name: fedavg}

compare:
  - {name: fedavg, strategy: {name: fedavg}}
  - {name: fedprox, strategy: {name: fedavg}, client: {proximal_mu: 10.0}}
  - {name: scaffold, strategy: {name: scaffold}, client: {lr: 0.01}}
  - name: amplified fedavg
    strategy: {name: fedavg, server_optimizer: {kind: amplify, period: 20, factor: 2.0}}
    client: {lr: 0.00005}
  - name: amplified scaffold
    strategy: {name: amplified_scaffold, period: 20, factor: 1.5}
    client: {lr: 0.006666666666}

evaluate: {every: 10}

card:
  title: Amplified SCAFFOLD with logistic regression on Fashion-MNIST, with client groups that take turns
  source:
    paper: >-
      Crawshaw, Liu, "Federated Learning under Periodic Client Participation and Heterogeneity: A New
      Communication-Efficient Algorithm and Analysis", NeurIPS 2024 (its figure 2 was not read, only its code)
    code: github.com/MingruiLiu-ML-Lab/FL-under-Periodic-Participation (image_classification)
    commit: b6d1c4a63c70d1e6af1e06e6205615395ad04f17
  ours:
    - each round samples 10 of a group's 50 clients independently; the authors iterate over permutations of all clients
    - the 5% of the examples that are assigned at random are spread evenly, so client sizes differ by at most one
      example; the authors sample them client by client
    - final values are means of the last five evaluations, and the target accuracy is our choice
  seeds: 5
  last: 5
  baseline: fedavg
  target: {metric: test_accuracy, value: 0.75}
  claims:
    - {says: Amplified SCAFFOLD has a lower final loss than SCAFFOLD, metric: test_loss, of: amplified scaffold, below: scaffold}
    - {says: Amplified SCAFFOLD has a lower final loss than FedAvg, metric: test_loss, of: amplified scaffold, below: fedavg}
    - {says: Amplified SCAFFOLD has a lower final loss than amplified FedAvg, metric: test_loss, of: amplified scaffold, below: amplified fedavg}
    - {says: Amplified SCAFFOLD has a higher final accuracy than FedAvg, of: amplified scaffold, above: fedavg}
    - {says: SCAFFOLD has a higher final accuracy than FedAvg, of: scaffold, above: fedavg}
    - {says: Amplified SCAFFOLD reaches the target accuracy sooner than FedAvg, metric: rounds_to_target, of: amplified scaffold, below: fedavg}
  hours: {full: 0.4, quick: 0.03}
  quick: {rounds: 200, card.seeds: 3, card.last: 2, card.target.value: 0.6}
