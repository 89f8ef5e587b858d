# Simulate the deployment that deploy.py has recorded.
extends: runs/deployed/replay.yaml # the rounds, the participants and the strategy
name: replay
data: {dataset: ./simulated.py:data}
model: {name: ./simulated.py:model, init: {file: runs/deployed/initial.safetensors}}
client: {app: ./app, lr: 0.05}
