# yaml-language-server: $schema=../schema.json
# Table 2 of the FedAvg paper (McMahan et al., AISTATS 2017): with a tenth of Shakespeare's roles per round, one local epoch
# and batches of 10, a character LSTM reaches 54% in 164 rounds.
#
#   fedsim data get shakespeare
#   fedsim reproduce mcmahan2017-shakespeare
#
# On the paper's edition, which the manual's page "Published numbers" locates:
#
#   fedsim reproduce mcmahan2017-shakespeare --set data.path=data/pg100.txt
#
# Prediction: on that edition, the accuracy is within the tolerance.

name: mcmahan2017-shakespeare
seed: 1
rounds: 164

data: {dataset: "fedsim.cards.shakespeare:mcmahan_lines"}

model: {name: lstm, embedding: 8, hidden: 256, layers: 2}

client: {local_epochs: 1, batch_size: 10, lr: 1.47}

participation: {kind: uniform, size: 115}

strategy: {name: fedavg, weights: examples}

compare:
  - {name: by role, strategy: {name: fedavg, weights: examples}}

evaluate: {every: 20}

checkpoint: {every: 4, keep: 1}

# The card has a single run, so its clients are spread over the cores.
engine: {kind: processes, hosts: auto}

card:
  title: FedAvg on Shakespeare, the accuracy at the round in which the paper reaches 54%
  source:
    paper: >-
      McMahan, Moore, Ramage, Hampson, Agüera y Arcas, "Communication-Efficient Learning of Deep Networks from
      Decentralized Data", AISTATS 2017, arXiv 1602.05629
    code: github.com/TalwalkarLab/leaf (the authors' preprocess_shakespeare.py; their training code was not obtained)
    commit: 09ec454
  ours:
    - >-
      this protocol was written after mcmahan2017-shakespeare-windows had missed the value, and after a pilot with 10
      clients a round had come within the tolerance
    - >-
      without data.path, the text is another edition. The obtained revision of the paper's edition has 1,144 roles, and
      the paper 1,146
    - >-
      an example is a line, of which the first 80 targets count. They include a carriage return and an end mark. The
      paper's counts imply the lines and the carriage returns; that it scores an end mark is a guess
    - the model has no peepholes, and its alphabet only the characters that occur, so it is smaller than the paper's
    - >-
      the paper's table takes the best of many learning rates and does not name it. The card takes 1.47 from its figure 3,
      without tuning. That figure seems to average the loss over the padding too, which would make its steps half as long
    - the paper counts the best accuracy up to a round, and the card the accuracy in that round
    - the weights are initialized as by PyTorch
  seeds: 1
  published:
    - {of: by role, value: 0.54, tolerance: 0.03, where: "Table 2, non-IID, E = 1, B = 10"}
  claims:
    - {says: FedAvg is within three points of 54% after 164 rounds, of: by role, within: 0.54, by: 0.03}
  hours: {full: 1.2, quick: 0.03}
  quick: {rounds: 20, data.clients: 8, participation.size: 4, evaluate.every: 5}
