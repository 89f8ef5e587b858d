# yaml-language-server: $schema=../schema.json
# The first protocol of mcmahan2017-shakespeare, which missed the paper's accuracy. It stays so that this result can be
# repeated.
#
#   fedsim data get shakespeare
#   fedsim reproduce mcmahan2017-shakespeare-windows

name: mcmahan2017-shakespeare-windows
seed: 1
rounds: 164

data: {dataset: shakespeare, window: 80}

model: {name: lstm, embedding: 8, hidden: 256, layers: 2}

client: {local_epochs: 1, batch_size: 10, lr: 1.47}

participation: {kind: uniform, size: 108}

strategy: {name: fedavg, weights: examples}

compare:
  - {name: by role, strategy: {name: fedavg, weights: examples}}

evaluate: {every: 20}

checkpoint: {every: 4, keep: 1}

# The card has a single run, so its clients are spread over the cores.
engine: {kind: processes, hosts: auto}

card:
  title: FedAvg on windows of Shakespeare, with half of the paper's steps
  source:
    paper: >-
      McMahan, Moore, Ramage, Hampson, Agüera y Arcas, "Communication-Efficient Learning of Deep Networks from
      Decentralized Data", AISTATS 2017, arXiv 1602.05629
  ours:
    - an example is a window and not a line, which gives a client about half of the paper's 7.4 updates a round
    - >-
      the text is another edition. Its clients are the 1,083 roles with at least 120 characters, and the paper's are the
      1,146 roles with at least two lines
    - >-
      each role's text is cut into windows of 80 characters without padding, and its last 20% of characters are the test
      set. That gives 3,340,480 training and 799,760 test characters. The paper holds out the last 20% of lines, and has
      3,564,579 and 870,014
    - the alphabet has 83 characters, so the model has 820,715 parameters instead of 866,578
    - >-
      the paper's table takes the best of many learning rates and does not name it. The card takes 1.47 without tuning,
      which the paper calls nearly optimal for this batch size in its figure 3
    - the paper counts the best accuracy up to a round, and the card the accuracy in that round
    - the weights are initialized as by PyTorch
  seeds: 1
  published:
    - {of: by role, value: 0.54, tolerance: 0.03, where: "Table 2, non-IID, E = 1, B = 10"}
  claims:
    - {says: FedAvg is within three points of 54% after 164 rounds, of: by role, within: 0.54, by: 0.03}
  hours: {full: 0.7, quick: 0.02}
  quick: {rounds: 20, data.clients: 8, participation.size: 4, evaluate.every: 5}
