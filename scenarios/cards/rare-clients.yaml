# yaml-language-server: $schema=../schema.json
# Which method wins when clients are rare? Ten methods with equal tuning, under four patterns of availability.
#
#   fedsim data get cifar10
#   fedsim reproduce rare-clients

name: rare-clients
seed: 11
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

compare:
  - {name: FedAvg, strategy: {name: fedavg}}
  - name: FedAdam
    strategy: {name: fedadam, server_schedule: {kind: cosine, rounds: 1000}}
    client: {schedule: null}
  - {name: SCAFFOLD, strategy: {name: scaffold}}
  - {name: MIFA, strategy: {name: mifa}}
  - {name: FedVARP, strategy: {name: fedvarp}}
  - {name: FedStale, strategy: {name: fedstale, probabilities: estimated, cutoff: 50}, memory: {of: gradient}}
  - {name: FedAU, strategy: {name: fedau}}
  - {name: FedAWE, strategy: {name: fedawe}}
  - {name: FedAvg with 1/p, strategy: {name: fedavg, normalise: inverse_probability}}
  - {name: Gossip, strategy: {name: gossip, preset: churn, mean_of: all, evaluate_nodes: 3}}
  - {name: SCAFFOLD with strength, strategy: {name: scaffold}}
  - {name: FedAWE with clip, strategy: {name: fedawe, clip: 0.5}}
  - {name: Gossip with balance, strategy: {name: gossip, preset: rare, evaluate_nodes: 3}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent}}
  - {name: FedAvgM, strategy: {name: fedavgm}}

across:
  availability:
    - {name: equal, participation: {kind: bernoulli, probabilities: 0.1}}
    - name: unequal
      participation: {kind: bernoulli, probabilities: &unequal {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}}
    - {name: long absences, participation: {kind: markov, probabilities: *unequal, activation: 0.01}}
    - {name: daily, participation: {kind: cyclic, probabilities: *unequal, period: 100}}

evaluate: {every: 20, clients: all}

# A study spreads whole runs over the cores, so more nodes would only add more sums.
engine: {kind: auto, nodes: 1}

card:
  title: Ten equally tuned methods on CIFAR-10, when clients are rare
  source: {paper: "fedsim's own benchmark, with the law for participation of Wang and Ji, ICLR 2024"}
  ours:
    - >-
      All methods: clients count equally, and the rate decays along a cosine. At a constant rate, a run swings between
      evaluations by as much as the methods differ
    - "All methods: gradients are clipped at a norm of 10. SCAFFOLD clips its corrected gradient"
    - "FedAdam: the server's rate decays in place of the clients', because the method normalizes the update"
    - "SCAFFOLD and FedVARP: they average over a cohort whose size varies; their papers sample a fixed number uniformly"
    - "MIFA: stored updates start at zero, so the first round does not wait for all clients"
    - >-
      FedStale: it estimates the probabilities with FedAU's cutoff of 50, without which a long absence gives a client a
      weight in the hundreds. Its stored updates follow the decaying rate, as those of MIFA and FedVARP do; its authors
      leave them as they were sent
    - "FedAU: its intervals also advance in a round without participants, which its authors' code skips"
    - >-
      FedAWE: its server rate is tuned, in place of the clip of 0.5 on the update in its authors' code. They score the
      mean of all clients' models, which lags under long absences, so tuning may choose the server's average instead
    - >-
      Gossip: it is tuned and ranked by the mean of all clients' models. Each evaluation also scores the own models of
      three random clients on the test set. Its row was added after the others were known
    - >-
      SCAFFOLD with strength: it also tunes a factor on the correction, which is 1 in the paper. Its row was added after
      the others were known, and after single runs on the test seeds 11 and 12
    - >-
      FedAWE with clip: it has its authors' clip of 0.5, and its search starts from their rates, under this card's
      schedule. Their clients come far more often, with a mean availability of 0.375. Its row was added after the others
      were known, and after single runs on the test seed 11
    - >-
      Gossip with balance: it is the preset `rare`, which is in no paper. It is tuned and ranked by the mean model of the
      clients that have trained. Its row was added after the others were known, and after a pilot on the seeds 1 to 3
    - >-
      FedStale-recent: it is fedsim's own variant, and tunes only the two rates. Its row was added after the others were
      known. A pilot on CIFAR-10 chose its options, and saw the test seeds 11, 12 and 19
    - >-
      FedAvgM: its momentum is 0.9, and it tunes only the two rates. Its row was added after the others were known, and
      after untuned runs on the test seeds 11 to 13
  seeds: 10
  intervals: simultaneous
  last: 5
  target: {metric: test_accuracy, value: 0.45}
  oracles: [FedAvg with 1/p]
  # If over a fifth of a card's choices are at an edge, the budget grows by 8 for all of its methods. That is a weaker
  # test than the verdict `bracketed`. `--only tuning` shows it before any test seed runs.
  tune:
    search: pattern
    budget: 24
    entries:
      FedStale: {strategy.beta: [0.5]}
      FedAU: {strategy.cutoff: [50]}
      # A client repeats its update for each round of absence, which makes a step ten times as long.
      FedAWE: {strategy.server_lr: [0.1], strategy.output: [mean, average]}
      SCAFFOLD with strength: {strategy.strength: [0.5]}
      FedAWE with clip: {client.lr: [0.1], strategy.server_lr: [1], strategy.output: [mean, average]}
      # A momentum of 0.9 makes a step ten times as long.
      FedAvgM: {client.lr: [0.005]}
    trials: {validation: 0.1, evaluate.clients: null, evaluate.update_variance: false}
  columns:
    [test_accuracy, client_accuracy_p1, node_accuracy_mean, rounds_to_target, bytes_sent, bytes_stored, sampling_variance]
  claims:
    - {says: FedVARP beats FedAvg, of: FedVARP, above: FedAvg}
    - {says: FedStale beats FedAvg, of: FedStale, above: FedAvg}
    - {says: FedAU beats FedAvg, of: FedAU, above: FedAvg}
    - {says: FedStale-recent beats FedAvg, of: FedStale-recent, above: FedAvg}
    - {says: FedAvgM beats FedAvg, of: FedAvgM, above: FedAvg}
  hours: {full: 9.6, quick: 0.11}
  quick:
    rounds: 16
    client.schedule.rounds: 16
    compare.1.strategy.server_schedule.rounds: 16
    card.seeds: 2
    card.last: 1
    card.target.value: 0.15
    card.tune.budget: 2
