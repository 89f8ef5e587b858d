# yaml-language-server: $schema=../schema.json
# Compares gossip with FedAvg at equal traffic, on Fashion-MNIST. Half of the 20 clients take part in 90% of the rounds,
# and the others in 30%. The expander is a random graph in which every client has four neighbors.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce gossip-fashion

name: gossip-fashion
seed: 1
rounds: 10000

data: {dataset: fashion-mnist, clients: 20, partition: {kind: dirichlet, alpha: 0.5}}

model: {name: mlp, hidden: [16, 16]}

client: {local_steps: 5, batch_size: 16, lr: 0.05}

participation:
  kind: bernoulli
  probabilities: [0.9, 0.3, 0.9, 0.3, 0.9, 0.3, 0.9, 0.3, 0.9, 0.3, 0.9, 0.3, 0.9, 0.3, 0.9, 0.3, 0.9, 0.3, 0.9, 0.3]

strategy: {name: fedavg, weights: uniform}

compare:
  - {name: FedAvg, strategy: {name: fedavg}}
  - name: ring, plain
    strategy: {name: gossip, preset: plain, mean_of: all, topology: {kind: ring}}
    evaluate: {every: 30}
  - name: ring, plain, top-10%
    strategy: {name: gossip, preset: plain, mean_of: all, topology: {kind: ring}, consensus_lr: 0.2}
    uplink: {codec: topk, k: 0.1}
    evaluate: {every: 100}
  - name: ring, corrected
    strategy: {name: gossip, preset: corrected, mean_of: all, topology: {kind: ring}}
    evaluate: {every: 30}
  - name: ring, corrected, top-10%
    strategy: {name: gossip, preset: corrected, mean_of: all, topology: {kind: ring}, consensus_lr: 0.2}
    uplink: {codec: topk, k: 0.1}
    evaluate: {every: 100}
  - name: expander, plain
    strategy: {name: gossip, preset: plain, mean_of: all, topology: {kind: regular, degree: 4}}
    evaluate: {every: 15}
  - name: expander, plain, top-10%
    strategy: {name: gossip, preset: plain, mean_of: all, topology: {kind: regular, degree: 4}, consensus_lr: 0.2}
    uplink: {codec: topk, k: 0.1}
    evaluate: {every: 50}
  - name: expander, corrected
    strategy: {name: gossip, preset: corrected, mean_of: all, topology: {kind: regular, degree: 4}}
    evaluate: {every: 15}
  - name: expander, corrected, top-10%
    strategy: {name: gossip, preset: corrected, mean_of: all, topology: {kind: regular, degree: 4}, consensus_lr: 0.2}
    uplink: {codec: topk, k: 0.1}
    evaluate: {every: 50}

evaluate: {every: 12}

engine: {kind: serial, nodes: 1}

stop: {max_bytes: 50000000}

card:
  title: Gossip and FedAvg with 50 MB of traffic on Fashion-MNIST
  source:
    paper: >-
      No single paper. Variance correction: Tian et al., arXiv 2404.04616. Compression: CHOCO-SGD, arXiv 1902.00340
  ours:
    - this experiment and its claims were designed for fedsim and are not from a paper
    - every message counts once, which for FedAvg means downloads and uploads
    - all methods use the same learning rate, and neither it nor consensus_lr is tuned
    - gossip clients start from independent models, and test_accuracy is that of their mean model
    - a run with smaller messages takes more rounds, and so more local steps
  seeds: 5
  claims:
    - {says: variance correction helps on the ring, metric: node_accuracy_mean, of: "ring, corrected", above: "ring, plain"}
    - {says: variance correction helps on the expander, metric: node_accuracy_mean, of: "expander, corrected", above: "expander, plain"}
    - {says: compression helps on the ring, metric: node_accuracy_mean, of: "ring, corrected, top-10%", above: "ring, corrected"}
    - {says: compression helps on the expander, metric: node_accuracy_mean, of: "expander, corrected, top-10%", above: "expander, corrected"}
    - {says: the expander's mean model beats the ring's, of: "expander, corrected", above: "ring, corrected"}
    - {says: FedAvg beats the mean model of corrected gossip on the expander, of: FedAvg, above: "expander, corrected"}
    - {says: FedAvg beats it also with compression, of: FedAvg, above: "expander, corrected, top-10%"}
  hours: {full: 0.08, quick: 0.01}
  quick: {stop.max_bytes: 5000000, card.seeds: 2}
