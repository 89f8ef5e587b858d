# yaml-language-server: $schema=../schema.json
# Why does jhunjhunwala2022-shakespeare miss its paper's curves? They seem to be smoothed: "round 100" is the mean of the
# rounds 0, 20, ..., 120 with the weights 1, 2, 3, 4, 3, 2, 1. docs/misses.py computes that mean from the records.
#
#   fedsim reproduce jhunjhunwala2022-shakespeare-smoothed --set data.path=data/pg100.txt
#
# Prediction for that mean, on the paper's edition: FedAvg is within three points of 41.5%. MIFA is within three points of
# 29.2% with weights by examples, and further below it in its other three entries.

name: jhunjhunwala2022-shakespeare-smoothed
seed: 1
rounds: 120

data: {dataset: "fedsim.cards.shakespeare:fedvarp_windows"}

model: {name: gru, embedding: 8, hidden: 128, padding: none}

client: {local_epochs: 5, batch_size: 64, lr: 0.1}

participation: {kind: uniform, size: 5}

compare:
  - {name: fedavg}
  - {name: mifa}
  - {name: mifa by examples, strategy: {name: mifa, weights: examples}}
  - {name: mifa at a lower rate, strategy: {name: mifa}, client: {lr: 0.0316}}
  - name: mifa with decay and clipping
    strategy: {name: mifa}
    client: {lr_decay: 0.998, clip_norm: 10}

evaluate: {every: 20}

checkpoint: {every: 20, keep: 1}

card:
  title: FedAvg and variants of MIFA on Shakespeare, evaluated as FedVARP's smoothed curves need
  source:
    paper: >-
      FedVARP: Jhunjhunwala, Sharma, Nagarkatti, Joshi, "FedVARP: Tackling the Variance Due to Partial Client
      Participation in Federated Learning", UAI 2022, arXiv 2207.14130
  ours:
    - this protocol was written after jhunjhunwala2022-shakespeare had missed four values, and keeps its rate and stride
    - without data.path, the text is another edition
    - the smoothing and the 10,000 test examples are inferred from the coordinates of the paper's figure 1(f)
    - >-
      the lower rate is the next in the paper's grid. The weights, the decay and the clipping are from the first author's
      later code (github.com/Divyansh03/FedExP at 34b05a2), because the paper's was not obtained
  seeds: 1
  claims:
    - {says: weights by examples make MIFA faster, of: mifa by examples, above: mifa}
  hours: {full: 0.65, quick: 0.01}
  quick: {rounds: 2, client.local_epochs: 1}
