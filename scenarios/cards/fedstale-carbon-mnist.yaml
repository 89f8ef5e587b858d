# yaml-language-server: $schema=../schema.json
# The logs in FedStale's repository: seven countries, whose availability follows their carbon intensity in 2022.
#
#   fedsim data get mnist
#   fedsim reproduce fedstale-carbon-mnist

name: fedstale-carbon-mnist
seed: 1
rounds: 100

data:
  dataset: fedsim.cards.splits:fedstale_mnist
  clients: 7
  partition: {kind: natural}
  divide_by: 255
  normalise: {mean: [0.1307], std: [0.3081]}

model: {name: "fedsim.cards.networks:fedstale_cnn", init: module}

client: {local_epochs: 1, batch_size: 128, lr: 0.005, weight_decay: 0.0005, drop_last: true}

participation: {kind: schedule, file: data/av-mat_nonlinear-optimization-cvxpy_w-no-w_a-0.1.csv}

strategy:
  name: fedstale
  weights: examples
  server_weight_decay: 0.0005
  probabilities: [0.34, 0.27, 0.69, 0.99, 1.0, 0.29, 0.58]  # The means of the matrix's rows.

compare:
  - {name: beta 0, strategy.beta: 0}
  - {name: beta 0.5, strategy.beta: 0.5}
  - {name: beta 1, strategy.beta: 1}

evaluate: {every: 1}

checkpoint: {every: 20, keep: 1}

card:
  title: FedStale on MNIST with availability from carbon intensity, against the logs in its authors' repository
  source:
    paper: >-
      Rodio, Neglia, "FedStale: leveraging stale client updates in federated learning", 2024 (the logs belong to a
      follow-up; the paper's own numbers were not obtained, and are not reproduced)
    code: github.com/arodio/FedStale (logs/mnist, biased_0, alpha_0.1)
    commit: f86822d55acf862e69f6a048d69311565071f4b2
  ours:
    - the split and the initial model are computed from the authors' seeds; the card's seeds only draw the batches
    - a value is the mean of the last ten rounds; the logs have one seed
  files: >-
    av-mat_nonlinear-optimization-cvxpy_w-no-w_a-0.1.csv from the folder availability_matrices of
    github.com/arodio/FedStale at commit f86822d, in data/ of the working folder, or wherever
    --set participation.file=FILE says; and MNIST, from `fedsim data get mnist`
  seeds: 3
  last: 10
  published:
    - {of: beta 0, value: 0.7445, tolerance: 0.03, where: the repository's logs}
    - {of: beta 0.5, value: 0.849, tolerance: 0.03, where: the repository's logs}
    - {of: beta 1, value: 0.8912, tolerance: 0.03, where: the repository's logs}
  claims:
    - {says: half of the stale updates beat none, of: beta 0.5, above: beta 0}
    - {says: whole stale updates beat half, of: beta 1, above: beta 0.5}
  hours: {full: 0.4, quick: 0.02}
  quick: {rounds: 5, card.seeds: 1, card.last: 1}
