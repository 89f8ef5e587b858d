# yaml-language-server: $schema=../schema.json
# Does reweighting add anything on real phones, once every method may use server momentum? The task of real-fleet.
#
#   fedsim data get cifar10
#   fedsim data get phones
#   fedsim reproduce fleet-phones

name: fleet-phones
seed: 31
rounds: 1000

data:
  dataset: cifar10
  order: content
  clients: 100
  partition: {kind: label_shares, alpha: 0.1}
  test_per_client: 0.1
  normalise: {mean: [0.4914, 0.4822, 0.4465], std: [0.2023, 0.1994, 0.2010]}

model: {name: lenet, padded: false, init: torch}

client: {local_steps: 5, batch_size: 16, lr: 0.05, clip_norm: 10, schedule: {kind: cosine, rounds: 1000}}

participation:
  kind: trace
  dataset: phones
  assign: random
  between: [86400, 432000]
  offset_s: random
  round_s: 300
  select: {how: uniform, size: 10}

across:
  tie:
    - {name: tie 0, participation: {tie: 0}}
    - {name: tie 1, participation: {tie: 1}}

server: {average_rounds: 100}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: null}}
  - {name: FedAvgM, strategy: {name: fedavgm}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent}}
  - {name: FedAvg with Muon, strategy: {name: fedavg_muon}}
  - {name: FedStale-recent with Muon, strategy: {name: fedstale_recent, server_optimizer: {kind: muon}}}
  - {name: FedVARP, strategy: {name: fedvarp}}
  - {name: FedStale, strategy: {name: fedstale, probabilities: estimated, cutoff: 50}, memory: {of: gradient}}
  - {name: FedAU, strategy: {name: fedau}}
  - {name: Gossip with balance, strategy: {name: gossip, preset: rare, evaluate_nodes: 3}, server: {average_rounds: null}}

tune:
  search: climb
  budget: auto
  momentum: true
  entries:
    FedStale: {strategy.beta: [0.5]}
    FedAU: {strategy.cutoff: [50]}
  trials: {validation: 0.1, evaluate.clients: null, evaluate.update_variance: false}

evaluate: {every: 20, clients: all}

engine: {kind: auto, nodes: 1}

card:
  title: Nine strategies on CIFAR-10 and real phones, without and with a tie
  source: {paper: "fedsim's own benchmark, with the phones of FLASH (Yang et al., WWW 2021), as converted by dhruvsgarg/flame"}
  ours:
    - >-
      All methods: each client follows the log of one phone, from a random start. With a tie of 1, those that are online least
      go to the clients that hold certain classes, and each seed draws these classes anew
    - >-
      All methods: clients count equally, clip their gradients at a norm of 10, and decay their rate along a cosine. A
      selected client replies even if it leaves during the round
    - >-
      FedAvg: it has no server momentum. Every other method with a server tunes its own, and may choose none
    - >-
      Methods with a server: they are tuned and ranked by their average model over 100 rounds. Pilots ran FedAvg, FedAvgM
      and FedStale-recent on this task with both ties, but on none of this card's seeds
    - >-
      FedStale and FedAU: they also tune `beta` or `cutoff`. FedStale estimates the probabilities with a cutoff of 50, and
      its stored updates follow the decaying rate
    - >-
      Gossip with balance: it is the preset `rare`, and is tuned and ranked by the mean model of the clients that have trained
    - >-
      Muon: its two entries were added when the others' results were known, and `shrink` is not tuned. A pilot ran FedAvg
      with Muon on this task without a tie, and compared values of `shrink` there, on none of this card's seeds
  seeds: 10
  intervals: simultaneous
  last: 5
  columns: [test_accuracy, latest_test_accuracy, client_accuracy_p1]
  claims:
    - {says: FedAvgM beats FedAvg, of: FedAvgM, above: FedAvg}
    - {says: FedStale-recent beats FedAvg, of: FedStale-recent, above: FedAvg}
    - {says: FedStale-recent beats FedAvgM, of: FedStale-recent, above: FedAvgM}
    - {says: FedAvg with Muon beats FedAvgM, of: FedAvg with Muon, above: FedAvgM}
    - {says: Muon improves FedStale-recent, of: FedStale-recent with Muon, above: FedStale-recent}
  hours: {full: 4, quick: 0.05}
  quick: {rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1, tune.budget: 2}
