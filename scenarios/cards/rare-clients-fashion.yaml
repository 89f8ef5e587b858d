# yaml-language-server: $schema=../schema.json
# The protocol of rare-clients on a second task: an MLP on Fashion-MNIST, under two of its patterns.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce rare-clients-fashion

extends: rare-clients.yaml
name: rare-clients-fashion

data:
  dataset: fashion-mnist
  clients: 100
  partition: {kind: label_shares, alpha: 0.1}
  test_per_client: 0.1
  normalise: {mean: [0.2860], std: [0.3530]}

model: {name: mlp, hidden: [128], init: torch}

across:
  availability:
    - name: unequal
      participation: {kind: bernoulli, probabilities: &unequal {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}}
    - {name: long absences, participation: {kind: markov, probabilities: *unequal, activation: 0.01}}

card:
  title: Ten equally tuned methods on Fashion-MNIST, when clients are rare
  target: {metric: test_accuracy, value: 0.8}
  hours: {full: 2, quick: 0.04}
