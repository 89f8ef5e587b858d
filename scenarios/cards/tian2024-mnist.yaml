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

strategy: {name: gossip, preset: tian2024, mean_of: all, topology: {kind: regular, degree: 8}}

compare:
  - {name: plain, strategy: {name: gossip, preset: plain, mean_of: all, topology: {kind: regular, degree: 8}}}
  - {name: corrected, strategy: {name: gossip, preset: tian2024, mean_of: all, topology: {kind: regular, degree: 8}}}
  - name: common start
    strategy: {name: gossip, preset: plain, mean_of: all, topology: {kind: regular, degree: 8}, initialisation: common}
  # The same three with the network and the solver that the authors had when they wrote the paper.
  - name: Caffe plain
    strategy: {name: gossip, preset: plain, mean_of: all, topology: {kind: regular, degree: 8}, evaluate_nodes: 10}
    model: &lenet {name: "fedsim.cards.caffe:lenet", init: caffe_xavier}
    client: &solver {hooks: [{name: "fedsim.cards.caffe:Solver"}]}
  - name: Caffe corrected
    strategy: {name: gossip, preset: tian2024, mean_of: all, topology: {kind: regular, degree: 8}, evaluate_nodes: 10}
    model: *lenet
    client: *solver
  - name: Caffe common start
    strategy: {name: gossip, preset: plain, mean_of: all, topology: {kind: regular, degree: 8}, initialisation: common, evaluate_nodes: 10}
    model: *lenet
    client: *solver

evaluate: {every: 20}

checkpoint: {every: 100, keep: 1}

card:
  title: Vanishing variance in gossip learning on MNIST, with 50 nodes
  source:
    paper: >-
      Tian, Al-Ars, Kitsak, Hofstee, "Vanishing Variance Problem in Fully Decentralized Neural-Network Systems",
      arXiv 2404.04616 (abstract; its numbers were not obtained, and are not reproduced)
    code: github.com/twoentartian/DFL_torch (model_average.py, model_variance_correct.py, the optimiser)
    commit: 9ded1adfd8ec09611e8a50bba2dca6d4d038e1b7
  ours:
    - that code is younger than the paper, and the first three entries take LeNet-5. The Caffe entries have the authors'
      network and solver of March 2024 (github.com/twoentartian/DFL2 at a53ac01), with weight decay 5e-4, a decaying rate
      and twice that rate for biases. They evaluate 10 of the 50 nodes
    - the ratio of variances has no epsilon; the authors' code adds 1e-4 to the numerator and the denominator
    - all nodes step at the same time, LeNet-5 without weight decay, and plain averaging weights a node's own model like one
      neighbor's; by default, the authors' code (commit 023fa40) steps each node every 8 to 12 ticks, has weight decay
      1e-4, and gives a node's own model half of the weight
    - the initial weights have Caffe's distribution in all entries, and pixels are scaled to [0, 1]
    - the topology, the number of nodes, the IID partition, the number of rounds and the target accuracy are our choice
    - the claims cover only the training plateau and the effect of the variance correction, on one graph
  seeds: 3
  target: {metric: node_accuracy_mean, value: 0.8}
  claims:
    - {says: variance correction ends the plateau sooner than plain averaging, metric: rounds_to_target, of: corrected, below: plain}
    - {says: variance correction gives a higher final accuracy than plain averaging, metric: node_accuracy_mean, of: corrected, above: plain}
    - {says: a common initialization avoids the plateau, metric: rounds_to_target, of: common start, below: plain}
    - {says: variance correction is within two percentage points of a common initialization, metric: node_accuracy_mean, of: corrected, within: common start, by: 0.02}
    - {says: "with Caffe's LeNet, variance correction ends the plateau sooner", metric: rounds_to_target, of: Caffe corrected, below: Caffe plain}
    - {says: "with Caffe's LeNet, variance correction gives a higher final accuracy", metric: node_accuracy_mean, of: Caffe corrected, above: Caffe plain}
    - {says: "with Caffe's LeNet, a common initialization avoids the plateau", metric: rounds_to_target, of: Caffe common start, below: Caffe plain}
    - {says: "with Caffe's LeNet, variance correction is within two points of a common initialization", metric: node_accuracy_mean, of: Caffe corrected, within: Caffe common start, by: 0.02}
  hours: {full: 2.3, quick: 0.15}
  quick:
    rounds: 60
    evaluate.every: 10
    card.target.value: 0.5
    # Evaluating all 50 nodes takes four times as long as training them.
    compare.0.strategy.evaluate_nodes: 5
    compare.1.strategy.evaluate_nodes: 5
    compare.2.strategy.evaluate_nodes: 5
    compare.3.strategy.evaluate_nodes: 2
    compare.4.strategy.evaluate_nodes: 2
    compare.5.strategy.evaluate_nodes: 2
