# yaml-language-server: $schema=../schema.json
# Just One Byte (Zelikman et al., 2023): instead of an update, each client sends the change in its loss along 8 random
# directions, one byte per direction. Compares the rounds and bytes needed with those of ordinary SGD.
#
#   fedsim compare scenarios/methods/one-byte-digits.yaml --seeds 3

name: one byte on digits

rounds: 200

data: {dataset: digits, clients: 20}

model: {name: linear}

client: {work: zeroth_order, samples: 8, epsilon: 0.001, batch_size: 32, lr: 0.15}

participation: {kind: uniform, size: 10}

uplink: {codec: log}

evaluate: {every: 50}

compare:
  - {name: one byte a direction, uplink: {codec: log}}
  - {name: floats, uplink: null}
  - {name: gradients, uplink: null, client: {work: sgd, samples: null, epsilon: null}}
