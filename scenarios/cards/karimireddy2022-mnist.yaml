# yaml-language-server: $schema=../schema.json
# Bucketing: 20 honest clients hold MNIST sorted by label, and 5 attackers copy one of them.
#
#   fedsim data get mnist
#   fedsim reproduce karimireddy2022-mnist

name: karimireddy2022-mnist
seed: 1
rounds: 600

data:
  dataset: mnist
  clients: 25
  partition: {kind: "fedsim.cards.splits:sorted_among_honest", attackers: 5}
  normalise: {mean: [0.1307], std: [0.3081]}

model: {name: "fedsim.cards.networks:bucketing_cnn", init: module}

client: {local_steps: 1, batch_size: 32, lr: 0.01, carry_batches: true}

attack: {kind: mimic, share: 0.2, who: last, target: 14}

strategy: {name: median}

compare:
  - {name: median, strategy: {name: median}}
  - {name: median with buckets, strategy: {name: median, preaggregate: [{kind: bucketing, size: 2}]}}
  - {name: krum, strategy: {name: krum, f: 5}}
  - {name: krum with buckets, strategy: {name: krum, f: 5, preaggregate: [{kind: bucketing, size: 2}]}}

evaluate: {every: 30}

checkpoint: {every: 60, keep: 1}

card:
  title: Median and Krum under the mimic attack on MNIST, with and without buckets
  source:
    paper: Karimireddy, He, Jaggi, "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", ICLR 2022
    code: github.com/epfml/byzantine-robust-noniid-optimizer (outputs/exp2)
    commit: "0e27349"
  ours:
    - the attackers copy client 14; the authors' attack chooses its target, which is 14, 17 and 1 in their three seeds
    - each attacker holds one image, which the honest clients lack
    - Krum sums squared distances; the authors' code sums their fourth powers
    - >-
      each client draws its own dropout masks; the authors restore the random state after each worker, so theirs are the
      same for all workers and rounds
    - the tolerance is twice the published spread
  seeds: 3
  last: 5
  published:
    - {of: median, value: 0.6427, spread: 0.037, tolerance: 0.074, where: experiment 2}
    - {of: median with buckets, value: 0.786, spread: 0.0315, tolerance: 0.063, where: experiment 2}
    - {of: krum, value: 0.3733, spread: 0.0678, tolerance: 0.1356, where: experiment 2}
    - {of: krum with buckets, value: 0.5315, spread: 0.0396, tolerance: 0.0792, where: experiment 2}
  claims:
    - {says: buckets help the median, of: median with buckets, above: median}
    - {says: buckets help Krum, of: krum with buckets, above: krum}
  hours: {full: 1, quick: 0.03}
  quick: {rounds: 10, card.seeds: 1, card.last: 1}
