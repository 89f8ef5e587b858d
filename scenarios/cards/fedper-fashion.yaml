# yaml-language-server: $schema=../schema.json
# Tests whether a private classification head (FedPer) still beats the global head for clients that rarely take part,
# and whether reusing stale updates (FedStale) helps. Ten groups of ten clients have participation probabilities p_i from
# 0.005 to 0.4, so each group is one decile of p_i.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce fedper-fashion
#
# In comparison.png, see the panel "accuracy against p_i".

name: fedper-fashion
seed: 1
rounds: 200

data:
  dataset: fashion-mnist
  clients: 100
  partition: {kind: dirichlet, alpha: 0.5}
  test_per_client: 0.2

model: {name: mlp, hidden: [32]}

client: {local_steps: 5, batch_size: 32, lr: 0.1}

participation:
  kind: groups
  groups:
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.005}}
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.01}}
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.015}}
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.02}}
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.03}}
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.05}}
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.08}}
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.12}}
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.2}}
    - {share: 0.1, process: {kind: bernoulli, probabilities: 0.4}}

compare:
  - {name: global head, strategy: {name: fedavg}}
  - {name: private head, personal: {method: fedper}, evaluate.last_seen: true}
  - {name: global head with FedStale, strategy: {name: fedstale, beta: 0.5}}
  - {name: private head with FedStale, personal: {method: fedper}, strategy: {name: fedstale, beta: 0.5}}
  - {name: private head with 1/p, personal: {method: fedper}, strategy: {name: fedstale, beta: 0.0}}
  - {name: local, personal: {method: local}}
  - {name: finetune, evaluate.personal_epochs: 1}

evaluate: {every: 100, clients: all}

card:
  title: Private heads (FedPer) on Fashion-MNIST when clients take part rarely
  source:
    paper: >-
      FedPer: Arivazhagan, Aggarwal, Singh, Choudhary, "Federated learning with personalization layers", 2019,
      arXiv 1912.00818 (not read; only the method is used)
  ours:
    - the experiment and its claims are fedsim's own, not the paper's
    - a client that never took part has no private head and is left out of personal_accuracy_*
  seeds: 5
  claims:
    - says: a private head is better than the global one for the most frequent clients (p = 0.4)
      metric: personal_accuracy_p10
      of: private head
      above: global head
    - says: a private head is worse than the global one for the rarest clients (p = 0.005)
      metric: personal_accuracy_p1
      of: private head
      below: global head
    - says: with stored updates, a private head is still worse for the rarest clients
      metric: personal_accuracy_p1
      of: private head with FedStale
      below: global head with FedStale
    - says: stored updates give the rarest clients better personal models than 1/p weighting alone
      metric: personal_accuracy_p1
      of: private head with FedStale
      above: private head with 1/p
    - says: sharing all layers except the head is better than local training alone
      metric: personal_accuracy_mean
      of: private head
      above: local
    - says: fine-tuning the global model is better than a private head
      metric: personal_accuracy_mean
      of: finetune
      above: private head
  hours: {full: 0.06, quick: 0.01}
  quick: {rounds: 40, evaluate.every: 40, card.seeds: 2}
