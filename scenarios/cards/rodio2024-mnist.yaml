# yaml-language-server: $schema=../schema.json
# The FedStale experiment (Rodio & Neglia, ECAI 2024) on a fifth of MNIST. Half of the 24 clients always participate, the
# rest in half of the rounds. Every client swaps a fraction h of two labels: 0 and 1, or 8 and 9.
#
#   fedsim data get mnist
#   fedsim reproduce rodio2024-mnist
#
# Here h = 0.5. The authors' script covers h = 0, 0.2, ..., 1 and runs 4,000 rounds. For h = 0.2:
#
#   fedsim reproduce rodio2024-mnist --set data.partition.of.share=0.2 --set rounds=4000
#
# In their code, the less available half has probability 0.1 by default: --set participation.groups.1.process.probabilities=0.1

name: rodio2024-mnist
seed: 1
rounds: 400

data:
  dataset: mnist
  clients: 24
  partition: {kind: fraction, share: 0.2, of: {kind: "fedsim.cards.swaps:PartialSwap", share: 0.5}}
  test_per_client: 0.2
  normalise: {mean: [0.1307], std: [0.3081]}

model: {name: cnn, channels: [32, 64], kernel: 3, dense: [128], init: torch}

client: {local_epochs: 1, batch_size: 128, lr: 0.005, weight_decay: 0.0005, drop_last: true}

participation:
  kind: groups
  groups:
    - {share: 0.5, process: {kind: full}}
    - {share: 0.5, process: {kind: bernoulli, probabilities: 0.5}}

strategy:
  {name: fedstale, beta: 0.5, probabilities: estimated, cutoff: null, weights: examples, server_weight_decay: 0.0005}

compare:
  - name: beta 0
    strategy:
      {name: fedstale, beta: 0.0, probabilities: estimated, cutoff: null, weights: examples, server_weight_decay: 0.0005}
  - name: beta 0.5
    strategy:
      {name: fedstale, beta: 0.5, probabilities: estimated, cutoff: null, weights: examples, server_weight_decay: 0.0005}
  - name: beta 1
    strategy:
      {name: fedstale, beta: 1.0, probabilities: estimated, cutoff: null, weights: examples, server_weight_decay: 0.0005}

evaluate: {every: 50, clients: all}

card:
  title: FedStale on MNIST, where half of the 24 clients take part in 50% of the rounds
  source:
    paper: >-
      FedStale: Rodio, Neglia, "FedStale: leveraging stale client updates in federated learning", ECAI 2024,
      arXiv 2405.04171 (abstract; its figures were not read)
    code: github.com/arodio/FedStale (run.sh of MNIST, datasets.py, models.py, activity_estimator.py)
    commit: 9584ad9
  ours:
    - this experiment has 400 rounds and three seeds; the authors' script has 4,000 rounds and one seed
    - h is 0.5, between the authors' levels 0.4 and 0.6
    - a client swaps labels before it holds out its test images; the authors swap the fraction h of each part
    - both pairs of labels are equally common among the less available clients; the authors leave that to the order in
      which the file system lists the clients' folders
    - a fifth of the 60,000 training images is used, and each client holds out a fifth; the authors partition training
      and test images together
  seeds: 3
  last: 3
  claims:
    - {says: giving stale updates half weight is better than ignoring them, metric: client_accuracy_mean, of: beta 0.5, above: beta 0}
    - {says: giving stale updates half weight is better than giving them full weight, metric: client_accuracy_mean, of: beta 0.5, above: beta 1}
  hours: {full: 1.2, quick: 0.06}
  quick: {rounds: 16, evaluate.every: 8, card.last: 1}
