# yaml-language-server: $schema=../schema.json
# Clustered training: half of the clients have their labels swapped in pairs. Compares one global model, clustering
# after 10 rounds (Yeganeh et al., 2022) and IFCA (Ghosh et al., NeurIPS 2020).
#
#   fedsim compare scenarios/methods/clusters-digits.yaml --seeds 5

name: clusters on digits

rounds: 40

data:
  dataset: digits
  clients: 20
  test_per_client: 0.2
  partition:  # nested swaps exchange 0 and 1, 2 and 3, ..., all for the last half of the clients
    kind: label_swap
    share: 0.5
    who: last
    labels: [0, 1]
    of:
      kind: label_swap
      share: 0.5
      who: last
      labels: [2, 3]
      of:
        kind: label_swap
        share: 0.5
        who: last
        labels: [4, 5]
        of:
          kind: label_swap
          share: 0.5
          who: last
          labels: [6, 7]
          of: {kind: label_swap, share: 0.5, who: last, labels: [8, 9]}

model: {name: linear}

client: {local_steps: 5, batch_size: 16, lr: 0.1}

participation: {kind: bernoulli, probabilities: 0.5}

strategy: {name: clustered, after: 10, clusters: 2, inner: {name: fedavg}}

compare:
  - {name: fedavg}
  - {name: clustered, after: 10, clusters: 2, inner: {name: fedavg}}
  - {name: ifca, clusters: 2, inner: {name: fedavg}}

evaluate: {every: 10, clients: all, personal_epochs: 1}
