name: x
rounds: 3
data: {dataset: digits, clients: 10}
model: {name: linear}
sead: 1
