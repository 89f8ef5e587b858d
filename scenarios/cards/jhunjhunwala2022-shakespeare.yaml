# yaml-language-server: $schema=../schema.json
# FedVARP's text experiment (Jhunjhunwala et al., UAI 2022): Shakespeare next-character prediction, 5 roles per round.
#
#   fedsim data get shakespeare
#   fedsim reproduce jhunjhunwala2022-shakespeare
#
# On the paper's edition, which the manual's page "Published numbers" locates:
#
#   fedsim reproduce jhunjhunwala2022-shakespeare --set data.path=data/pg100.txt

name: jhunjhunwala2022-shakespeare
seed: 1
rounds: 300

data: {dataset: shakespeare, window: 20, stride: 1, targets: last}

model: {name: gru, embedding: 8, hidden: 128, padding: none}

client: {local_epochs: 5, batch_size: 64, lr: 0.1}

participation: {kind: uniform, size: 5}

strategy: {name: fedvarp}

compare:
  - {name: fedavg}
  - {name: fedvarp}
  - {name: mifa}

evaluate: {every: 50}

checkpoint: {every: 25, keep: 1}

card:
  title: FedVARP on Shakespeare, with 5 clients (speaking roles) per round
  source:
    paper: >-
      FedVARP: Jhunjhunwala, Sharma, Nagarkatti, Joshi, "FedVARP: Tackling the Variance Due to Partial Client
      Participation in Federated Learning", UAI 2022, arXiv 2207.14130
  ours:
    - >-
      the paper states neither its learning rate nor the stride between two windows. FedAvg alone chose both, on seed 2,
      by the two rules below, which were fixed beforehand. Both read the test set, so FedAvg's agreement with the paper is
      no independent test
    - >-
      the rate is the best of the paper's three largest after 100 rounds at a stride of 5. The rates 0.1, 0.0316 and 0.01
      reached 38.2%, 29.6% and 23.5%
    - >-
      the stride is the one of 1, 5 and 20 whose larger distance from the paper's FedAvg in rounds 100 and 200 is smallest.
      The paper has 41.5% and 50.2%. Stride 1 reached 47.3% and 49.5%, stride 5 reached 38.2% and 43.2%, and stride 20
      reached 28.1% and 34.9%
    - >-
      the clients are the 1,083 roles with at least 120 characters of text in Project Gutenberg's edition; the paper has
      1,089. It states neither its alphabet nor its test set; here they are 83 characters and the last 20% of each role
    - >-
      the card runs 300 of the paper's 1,000 rounds, because the methods differ little at the end. The published values
      are read from the paper's curves, which look smoothed; the card's are single evaluations
  seeds: 1
  published:
    - {of: fedavg, at: 100, value: 0.415, tolerance: 0.03, where: figure 1(f)}
    - {of: fedvarp, at: 100, value: 0.417, tolerance: 0.03, where: figure 1(f)}
    - {of: mifa, at: 100, value: 0.292, tolerance: 0.03, where: figure 1(f)}
    - {of: fedavg, at: 200, value: 0.502, where: figure 1(f)}
    - {of: fedvarp, at: 200, value: 0.505, where: figure 1(f)}
    - {of: mifa, at: 200, value: 0.424, where: figure 1(f)}
    - {of: fedavg, at: 300, value: 0.520, tolerance: 0.03, where: figure 1(f)}
    - {of: fedvarp, at: 300, value: 0.526, tolerance: 0.03, where: figure 1(f)}
    - {of: mifa, at: 300, value: 0.462, tolerance: 0.03, where: figure 1(f)}
  claims:
    - {says: FedVARP has a higher accuracy than FedAvg, of: fedvarp, above: fedavg}
    - {says: FedVARP has a higher accuracy than MIFA, of: fedvarp, above: mifa}
  hours: {full: 1.5, quick: 0.03}
  quick: {rounds: 20, data.stride: 20, evaluate.every: 10}
