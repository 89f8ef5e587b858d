# yaml-language-server: $schema=../schema.json
# Accuracy against uplink bytes: uncompressed updates, top-k with and without error feedback, and quantization.
# fedsim compare scenarios/uplink/accuracy-against-bytes.yaml --seeds 3
name: accuracy against bytes
rounds: 60
data: {dataset: digits, clients: 20, partition: {kind: dirichlet, alpha: 0.3}}
model: {name: linear}
client: {local_steps: 5, batch_size: 16, lr: 0.1}
participation: {kind: bernoulli, probabilities: 0.5}
strategy: {name: fedavg, weights: uniform}
evaluate: {every: 5}
compare:
  - {name: whole, strategy: {name: fedavg}}
  - {name: topk, uplink: {codec: topk, k: 0.05}}
  - {name: topk ef14, uplink: {codec: topk, k: 0.05, feedback: ef14}}
  - {name: qsgd, uplink: {codec: qsgd, levels: 3}}
  - {name: ef21, strategy: {name: mifa}, uplink: {codec: topk, k: 0.05, feedback: ef21}}
