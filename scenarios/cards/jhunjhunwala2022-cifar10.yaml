# yaml-language-server: $schema=../schema.json
# FedVARP's image experiment (Jhunjhunwala et al., UAI 2022): CIFAR-10, with 5 of 250 clients per round.
#
#   fedsim reproduce jhunjhunwala2022-cifar10
#
# For the paper's larger model add --set "model={name: resnet18-gn}" (here with GroupNorm).

name: jhunjhunwala2022-cifar10
seed: 1
rounds: 1000

data:
  dataset: cifar
  path: data/cifar-10-batches-bin
  clients: 250
  partition: {kind: shards, per_client: 2}

model: {name: lenet}

client: {local_epochs: 5, batch_size: 64, lr: 0.03, weight_decay: 0.0001}

participation: {kind: uniform, size: 5}

strategy: {name: fedvarp}

compare:
  - {name: fedavg}
  - {name: fedvarp}
  - {name: mifa}

evaluate: {every: 10}

card:
  title: FedVARP on CIFAR-10, with 5 of 250 clients per round
  source:
    paper: >-
      FedVARP: Jhunjhunwala, Sharma, Nagarkatti, Joshi, "FedVARP: Tackling the Variance Due to Partial Client
      Participation in Federated Learning", UAI 2022, arXiv 2207.14130 (its curves were not read)
  ours:
    - the number of rounds, the learning rates and the weight decay are our choice; the paper tunes the learning rates
      of each method
    - the target accuracy is our choice
  files: >-
    CIFAR-10, binary version (data_batch_1.bin to data_batch_5.bin, test_batch.bin), in data/cifar-10-batches-bin of the
    working folder, or wherever --set data.path=FOLDER says
  seeds: 3
  last: 3
  target: {metric: test_accuracy, value: 0.5}
  claims:
    - {says: FedVARP needs fewer rounds than FedAvg, metric: rounds_to_target, of: fedvarp, below: fedavg}
    - {says: FedVARP has a higher final accuracy than FedAvg, of: fedvarp, above: fedavg}
    - {says: FedVARP needs fewer rounds than MIFA, metric: rounds_to_target, of: fedvarp, below: mifa}
  hours: {full: 2.2, quick: 0.08}
  quick: {rounds: 30, card.target.value: 0.2}
