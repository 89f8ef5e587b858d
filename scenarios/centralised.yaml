# yaml-language-server: $schema=schema.json
# The centralized baseline for quickstart.yaml: the same model, trained by one client that holds all the data.

extends: quickstart.yaml
name: centralised
rounds: 100

data: {clients: 1, partition: {kind: iid}}

client: {local_steps: null, local_epochs: 1}

participation: {kind: full}

strategy: {name: fedavg}

engine: {kind: serial, nodes: 1}
