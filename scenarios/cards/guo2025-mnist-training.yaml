# yaml-language-server: $schema=../schema.json
# Does table 1 of Guo et al. report accuracies on the training images? At Dirichlet(0.5), it has 98.96% for FedAvg.
#
#   fedsim data get mnist
#   fedsim reproduce guo2025-mnist-training
#
# Prediction: the best accuracy is within half a point of that on the training images, and below 98.3% on the test images.

extends: guo2025-mnist.yaml
name: guo2025-mnist-training

data:
  dataset: fedsim.cards.splits:fedvls_dirichlet
  alpha: 0.5
  clients: 10
  partition: {kind: natural}
  divide_by: 255
  normalise: {mean: [0.5], std: [0.5]}

compare:
  - {name: fedavg, strategy: {name: fedavg, weights: examples}}

card:
  title: FedAvg on MNIST with Dirichlet(0.5), to tell whether Guo et al. score the training images
  ours:
    - this protocol was written after guo2025-mnist had missed a value, and changes only the concentration of its split
    - client_accuracy_mean is the accuracy on all training images
  seeds: 1
  published:
    - {of: fedavg, metric: client_accuracy_mean, value: 0.9896, at: best, tolerance: 0.005, where: table 1}
    - {of: fedavg, value: 0.9896, at: best, where: table 1}
  claims:
    - {says: the training accuracy is the published 98.96%, metric: client_accuracy_mean, of: fedavg, at: best, within: 0.9896, by: 0.005}
    - {says: the test accuracy stays below 98.3%, of: fedavg, at: best, below: 0.983}
  hours: {full: 0.04, quick: 0.01}
