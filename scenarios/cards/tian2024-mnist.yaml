# yaml-language-server: $schema=../schema.json
# The training plateau of gossip with independent initialization (Tian et al. 2024): MNIST, 50 nodes, 8-regular graph.
#
#   fedsim data get mnist
#   fedsim reproduce tian2024-mnist

name: tian2024-mnist
seed: 1
rounds: 600

data: {dataset: mnist, clients: 50}

model: {name: lenet, init: caffe_xavier}

client: {local_steps: 1, batch_size: 64, lr: 0.01, momentum: 0.9}

strategy: {name: gossip, preset: tian2024, topology: {kind: regular, degree: 8}}

compare:
  - {name: plain, strategy: {name: gossip, preset: plain, topology: {kind: regular, degree: 8}}}
  - {name: corrected, strategy: {name: gossip, preset: tian2024, topology: {kind: regular, degree: 8}}}
  - name: common start
    strategy: {name: gossip, preset: plain, topology: {kind: regular, degree: 8}, initialisation: common}

evaluate: {every: 20}

card:
  title: Vanishing variance on MNIST, fifty gossiping nodes
  source:
    paper: >-
      Tian, Al-Ars, Kitsak, Hofstee, "Vanishing Variance Problem in Fully Decentralized Neural-Network Systems",
      arXiv 2404.04616 (abstract; its figures were not read)
    code: github.com/twoentartian/DFL_torch (model_average.py, model_variance_correct.py, the optimiser)
    commit: 9ded1adfd8ec09611e8a50bba2dca6d4d038e1b7
  ours:
    - the ratio of variances has no epsilon; the authors' code adds 1e-4 above and below
    - all nodes step at once, without weight decay, and plain ones count themselves as one neighbour; in the defaults of
      the authors' code (commit 023fa40) each steps every 8 to 12 ticks, decays by 1e-4, and keeps half of itself
    - the law of the starting weights, and pixels in [0, 1]
    - topology, number of nodes, images assigned at random, rounds, and the level to which rounds are counted
    - what today's gossip can say, which is the plateau and what the correction does about it on one graph
  seeds: 3
  target: {metric: node_accuracy_mean, value: 0.8}
  claims:
    - {says: the correction leaves the plateau sooner than plain averaging, metric: rounds_to_target, of: corrected, below: plain}
    - {says: corrected nodes end more accurate than plain ones, metric: node_accuracy_mean, of: corrected, above: plain}
    - {says: a common start has no plateau, metric: rounds_to_target, of: common start, below: plain}
    - {says: the correction does within two points as well as a common start, metric: node_accuracy_mean, of: corrected, within: common start, by: 0.02}
  hours: {full: 1.6, quick: 0.1}
  quick:
    rounds: 60
    evaluate.every: 10
    card.target.value: 0.5
    # Evaluating all 50 nodes takes four times as long as training them.
    compare.0.strategy.evaluate_nodes: 5
    compare.1.strategy.evaluate_nodes: 5
    compare.2.strategy.evaluate_nodes: 5
