# A small version of the authors' experiment: a pretrained backbone, 100 images, and one step per image.
name: fedins-cifar10
seed: 1
rounds: 10
data: {dataset: ./data.py:load, clients: 5, partition: {kind: dirichlet, alpha: 0.2}}
model: {name: ./net.py:pretrained, pools: 25, chosen: 3}
client: {local_epochs: 3, batch_size: 1, lr: 0.001, hooks: [{name: ./net.py:KeyLoss}]}
strategy: {name: fedavg, weights: uniform}
evaluate: {every: 10}

compare:
  - {name: pool 25, model.pools: 25}
  - {name: pool 1, model.pools: 1, model.chosen: 1}

card:
  title: FedIns on 100 images of CIFAR-10, with a pool of 25 entries against a single entry
  source:
    paper: Feng et al., "Towards Instance-adaptive Inference for Federated Learning", ICCV 2023, arXiv 2308.06051
    code: github.com/chunmeifeng/FedIns
    commit: "0918734"
  ours:
    - DINOv2-small at 112 pixels replaces ViT-B/16 at 224, and CIFAR-10 replaces CIFAR-100; images are not augmented
    - there are 10 rounds of 3 epochs, instead of 300 rounds of 10
    - the last round counts, on 500 test images; the authors report the best round
    - each entry chooses its learning rate after 3 rounds, on a fifth of the training images; the authors use 0.01
  tune:
    grid: {client.lr: [0.0003, 0.001, 0.003, 0.01]}
    trials: {validation: 0.2, rounds: 3}
  seeds: 3
  claims:
    - {says: A pool of 25 entries is more accurate than a single entry, of: pool 25, above: pool 1}
  hours: {full: 0.8, quick: 0.1}
  quick: {rounds: 1, client.local_epochs: 1, data.test_images: 50, card.seeds: 1, card.tune: null}
