# yaml-language-server: $schema=../schema.json
# Time-varying availability from the FedAWE paper (Xiang et al., NeurIPS 2024), on Fashion-MNIST. A client's participation
# probability depends on its labels, and varies between 100% and 40% of that value with a period of 20 rounds.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce fedawe-fashion

name: fedawe-fashion
seed: 1
rounds: 100

data: {dataset: fashion-mnist, clients: 100, partition: {kind: dirichlet, alpha: 0.1}}

model: {name: linear}

client: {local_steps: 10, batch_size: 16, lr: 0.05, schedule: {kind: inverse_sqrt, offset: 9}}

participation:
  kind: bernoulli
  probabilities: {law: label_dirichlet, alpha: 2.0, mean: 0.375, min: 0.02}
  modulate: {kind: sine, period: 20, amplitude: 0.3}

strategy: {name: fedavg}

compare:
  - {name: fedavg}
  - {name: FedAWE, strategy: {name: fedawe, clip: 0.5, output: mean}}
  - {name: FedAWE at the server, strategy: {name: fedawe, clip: 0.5}}
  - {name: fedpbc}
  - {name: fedau}
  - {name: mifa}
  - {name: fedsteer}
  - {name: fedstale, beta: per_client}

evaluate: {every: 5}

card:
  title: FedAWE and other baselines on Fashion-MNIST, with availability that changes over time
  source:
    paper: >-
      FedAWE: Xiang, Ioannidis, Yeh, Joe-Wong, Su, "Efficient Federated Learning against Heterogeneous and
      Non-stationary Client Unavailability", NeurIPS 2024, arXiv 2409.17446 (only its code was read)
    code: github.com/mingxiang12/FedAWE (config.py, util/util.py, varying_awe.py)
    commit: e0b8538adc95dcbcb63574729594ad4605df969b
  ours:
    - a linear model on Fashion-MNIST with batches of 16; the authors train CNNs on SVHN, CIFAR-10 and CINIC-10 with
      batches of 128
    - the weights of the labels in a client's probability are drawn from a Dirichlet distribution with the authors'
      mean; the authors draw them uniformly, from 0 to 1 for half of the labels and from 0 to 0.5 for the others
    - all methods use the default step sizes of the authors' code, and none is tuned
    - FedAWE is evaluated at the mean of all clients' models, as in its authors' code, and FedPBC at the server's average
    - FedSteer and FedStale know each client's mean probability over a period
    - the claims were written for fedsim and are not quotations from the paper
    - final values are means over the last period of 20 rounds
  seeds: 5
  last: 4
  claims:
    - {says: FedAWE beats averaging over participants, of: FedAWE, above: fedavg}
    - {says: FedAWE beats FedAU, of: FedAWE, above: fedau}
    - {says: FedAWE is within one percentage point of MIFA, of: FedAWE, within: mifa, by: 0.01}
    - {says: FedPBC beats averaging over participants, of: fedpbc, above: fedavg}
    - {says: FedSteer beats averaging over participants, of: fedsteer, above: fedavg}
    - {says: FedStale with one beta per client beats averaging over participants, of: "fedstale:beta=per_client", above: fedavg}
  hours: {full: 0.05, quick: 0.005}
  quick: {rounds: 20, card.seeds: 3, card.last: 1}
