# yaml-language-server: $schema=../schema.json
# Which method wins on the log of real phones? The task of rare-clients, and eight strategies with equal tuning.
#
#   fedsim data get cifar10
#   fedsim data get phones
#   fedsim reproduce real-fleet

name: real-fleet
seed: 21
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

server: {average_rounds: 100}

compare:
  - {name: FedAvg, strategy: {name: fedavg}}
  - {name: FedVARP, strategy: {name: fedvarp}}
  - {name: FedStale, strategy: {name: fedstale, probabilities: estimated, cutoff: 50}, memory: {of: gradient}}
  - {name: FedAU, strategy: {name: fedau}}
  - {name: Gossip with balance, strategy: {name: gossip, preset: rare, evaluate_nodes: 3}, server: {average_rounds: null}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent}}
  - {name: FOCUS, strategy: {name: focus}, client: {clip_norm: null}}
  - {name: FedAvgM, strategy: {name: fedavgm}}

# This stands outside `card`, so that `fedsim explain` tunes in the same way.
tune:
  search: climb
  budget: 36
  entries:
    FedStale: {strategy.beta: [0.5]}
    FedAU: {strategy.cutoff: [50]}
    # With 100 clients and five local steps, a step of FOCUS is 20 times as long as one of FedAvg.
    FOCUS: {client.lr: [0.0025]}
  trials: {validation: 0.1, evaluate.clients: null, evaluate.update_variance: false}

evaluate: {every: 20, clients: all}

engine: {kind: auto, nodes: 1}

card:
  title: Eight equally tuned strategies on CIFAR-10, with the availability of real phones
  source: {paper: "fedsim's own benchmark, with the phones of FLASH (Yang et al., WWW 2021), as converted by dhruvsgarg/flame"}
  ours:
    - >-
      All methods: each client follows the log of one of 300 phones, chosen at random. That does not tie availability to the
      data, as rare-clients does, so there may be less bias to correct than in a real fleet
    - >-
      All methods: the log's days 2 to 5 repeat from a random start, because all phones begin as online and their logs
      end one by one afterward. A selected phone replies even if it leaves during the round
    - >-
      All methods: clients count equally, and the rate decays along a cosine. All but FOCUS clip their gradients at a norm
      of 10
    - >-
      Methods with a server: they are tuned and ranked by the average model, and the latest model is that of the same
      runs. A pilot on the seeds 1 and 2 tried averages over 20 and 100 rounds, and chose 100. Without tuning, no method
      of that pilot was ahead of FedAvg under this schedule
    - >-
      FedStale: it estimates the probabilities with FedAU's cutoff of 50, and its stored updates follow the decaying rate
    - >-
      Gossip with balance: it is the preset `rare`, and is tuned and ranked by the mean model of the clients that have
      trained. Each evaluation also scores the own models of three random clients on the test set
    - >-
      FedStale-recent: it is fedsim's own variant, and tunes only the two rates. The pilot that chose its options saw these
      phones and this task, but none of this card's seeds
    - >-
      FOCUS: it needs plain SGD, so its gradients are not clipped. Its search starts from a twentieth of the others'
      client rate, which gives its step the length of theirs
    - >-
      FedAvgM: its momentum is 0.9, and it tunes only the two rates. It joined the card after a pilot on these ten seeds
      had found it ahead of the others. That pilot chose neither its start nor its search
  seeds: 10
  intervals: simultaneous
  last: 5
  # Every selected client trains, and all methods have the same cohorts. So never_selected counts who never trained.
  columns: [test_accuracy, latest_test_accuracy, client_accuracy_p1, node_accuracy_mean, never_selected, bytes_sent]
  claims:
    - {says: FedVARP beats FedAvg, of: FedVARP, above: FedAvg}
    - {says: FedStale beats FedAvg, of: FedStale, above: FedAvg}
    - {says: FedAU beats FedAvg, of: FedAU, above: FedAvg}
    - {says: Gossip with balance beats FedAvg, of: Gossip with balance, above: FedAvg}
    - {says: FedStale-recent beats FedAvg, of: FedStale-recent, above: FedAvg}
    - {says: FOCUS beats FedAvg, of: FOCUS, above: FedAvg}
    - {says: FedAvgM beats FedAvg, of: FedAvgM, above: FedAvg}
  hours: {full: 2, quick: 0.03}
  quick: {rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1, tune.budget: 2}
