# yaml-language-server: $schema=../schema.json
# Fisher-weighted averaging (Matena and Raffel, NeurIPS 2022) in every round, on non-IID data. For a single merge after
# long training, as in the paper: --set rounds=1 --set evaluate.every=1 --set client.local_epochs=50
#
#   fedsim compare scenarios/methods/fisher-digits.yaml --seeds 5

name: fisher on digits

rounds: 20

data: {dataset: digits, clients: 10, partition: {kind: dirichlet, alpha: 0.3}}

model: {name: linear}

client: {local_epochs: 5, batch_size: 16, lr: 0.1}

strategy: {name: fisher, weights: examples}

compare:
  - {name: fedavg, weights: examples}
  - {name: fisher, weights: examples}

evaluate: {every: 20}
