# yaml-language-server: $schema=../schema.json
# How much do the two rates of `auto` matter? Three tasks of the card untuned.
#
#   fedsim data get magic
#   fedsim reproduce untuned-rates

name: untuned-rates
seed: 101
rounds: 100

client: {local_steps: 5, batch_size: 16, lr: 0.01, clip_norm: 10}

participation: {kind: markov, probabilities: {law: two_level, share: 0.5, high: 0.3, low: 0.1}, activation: 0.05}

across:
  task:
    - name: table
      data: {dataset: magic, clients: 40, partition: {kind: dirichlet, alpha: 0.5}, normalise: channel, test_split_seed: 101}
      model: {name: mlp, hidden: [64, 64]}
    - name: synthetic
      data: {dataset: synthetic, clients: 40, alpha: 0.5, beta: 0.5}
      model: {name: mlp, hidden: [64]}
    - name: regression
      data: {dataset: "fedsim.cards.tasks:friedman", clients: 40, normalise: channel, test_split_seed: 101}
      model: {name: mlp, hidden: [64]}
      task: {loss: mse, score: r2}

server: {average_rounds: 10}

# The values of `auto` are written out, because it refuses the regression.
strategy: {name: fedstale_recent, server_optimizer: {kind: fixed_muon}}

compare:
  - {name: Its own rates, client: {lr: 0.01}}
  - {name: Clients at 0.001, client: {lr: 0.001}}
  - {name: Clients at 0.1, client: {lr: 0.1}}
  - {name: Server at 0.1, strategy: {server_lr: 0.1}}
  - {name: Server at 10, strategy: {server_lr: 10}}

evaluate: {every: 100, update_variance: false}

engine: {kind: auto, nodes: 1}

card:
  title: The strategy auto at a tenth and at ten times its rates
  source: {paper: "fedsim's own experiment"}
  seeds: 5
  columns: [test_accuracy, test_r2]
  claims:
    - {says: A tenth of the clients' rate changes the table's score by under two points, setting: table, of: Clients at 0.001, within: Its own rates, by: 0.02}
    - {says: Ten times the clients' rate changes it by under two points, setting: table, of: Clients at 0.1, within: Its own rates, by: 0.02}
  hours: {full: 0.03, quick: 0.01}
  quick: {rounds: 4, card.seeds: 2}
