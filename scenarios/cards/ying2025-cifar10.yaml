# yaml-language-server: $schema=../schema.json
# The first 2,000 rounds of FOCUS's run on CIFAR-10, against the log in its authors' repository.
#
#   fedsim data get cifar10
#   fedsim reproduce ying2025-cifar10

name: ying2025-cifar10
seed: 1
rounds: 2000

data:
  dataset: cifar10
  order: content
  clients: 32
  partition: {kind: "fedsim.cards.focus:balanced_dirichlet"}
  normalise: {mean: [0.4914, 0.4822, 0.4465], std: [0.2023, 0.1994, 0.2010]}

model: {name: "fedsim.cards.focus:cifar_cnn", init: module}

client: {local_steps: 3, batch_size: 128, lr: 0.002, augment: [crop, flip], carry_batches: true}

# The authors call this run "markov". Both rows of its transition matrix are (0.8, 0.2), so rounds are independent.
participation: {kind: bernoulli, probabilities: 0.2}

strategy: {name: focus}

compare:
  - {name: focus}

evaluate: {every: 25}

checkpoint: {every: 100, keep: 1}

card:
  title: FOCUS on CIFAR-10, against the first 2,000 rounds of its authors' log
  source:
    paper: FOCUS, NeurIPS 2025, arXiv 2503.20117 (only its code and logs were read)
    code: github.com/BichengYing/FedASL (figures/logs/fedasl_arbitrary_cifar10_0.002_markov_3.log)
    commit: 72ea664
  ours:
    - >-
      the log is one run, whose accuracy varies by 5 to 8 points within 100 rounds of each compared value. The tolerance
      is therefore 5 points
    - >-
      the clients' shares of each class come from the authors' seed, but the images that even out their sizes differ. A
      client has 1,562 or 1,563 images, where the authors' have 1,562
    - >-
      clients shuffle their images for each epoch, and every batch has 128. The authors' clients read them in a fixed
      order, and end each epoch with a batch of 26
    - >-
      the logs of the baselines are not compared, and support no claim here. In the code of this commit, FedAU gives all
      participants the same weight, FedAvg's and FedAU's clients overwrite the server's model if they share its device,
      and SCAFFOLD divides by 10 whatever the size of the cohort. At the same rate, FOCUS's step is also 32/3 times
      FedAvg's
  seeds: 3
  published:
    - {of: focus, at: 500, value: 0.386, tolerance: 0.05, where: the log}
    - {of: focus, at: 1000, value: 0.500, tolerance: 0.05, where: the log}
    - {of: focus, value: 0.610, tolerance: 0.05, where: the log}
  claims:
    - {says: FOCUS reaches the logged 61.0% after 2000 rounds, of: focus, within: 0.610, by: 0.05}
  hours: {full: 0.5, quick: 0.02}
  quick: {rounds: 50, card.seeds: 1}
