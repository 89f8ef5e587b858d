# yaml-language-server: $schema=../schema.json
# Which method wins when clients are rare? Eight methods with equal tuning, under four patterns of availability.
#
#   fedsim data get cifar10
#   fedsim reproduce rare-clients

name: rare-clients
seed: 1
rounds: 1000

data:
  dataset: cifar10
  order: content
  clients: 100
  partition: {kind: label_shares, alpha: 0.1}
  test_per_client: 0.1
  normalise: {mean: [0.4914, 0.4822, 0.4465], std: [0.2023, 0.1994, 0.2010]}

model: {name: lenet, padded: false, init: torch}

client: {local_steps: 5, batch_size: 16, lr: 0.05, schedule: {kind: cosine, rounds: 1000}}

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
  - {name: FedAWE, strategy: {name: fedawe, clip: 0.5}, probe: null}
  - {name: FedAvg with 1/p, strategy: {name: fedavg, normalise: inverse_probability}}

across:
  availability:
    - {name: equal, participation: {kind: bernoulli, probabilities: 0.1}}
    - name: unequal
      participation: {kind: bernoulli, probabilities: &unequal {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}}
    - {name: long absences, participation: {kind: markov, probabilities: *unequal, activation: 0.01}}
    - {name: daily, participation: {kind: cyclic, probabilities: *unequal, period: 100}}

evaluate: {every: 20, clients: all}

probe: {every: 210, draws: 100, family: [fedavg]}

card:
  title: Eight equally tuned methods on CIFAR-10, when clients are rare
  source: {paper: "fedsim's own benchmark, with the law for participation of Wang and Ji, ICLR 2024"}
  ours:
    - >-
      All methods: clients count equally, and the rate decays along a cosine. At a constant rate, a run swings between
      evaluations by as much as the methods differ
    - "FedAdam: the server's rate decays in place of the clients', because the method normalizes the update"
    - "SCAFFOLD and FedVARP: they average over a cohort whose size varies; their papers sample a fixed number uniformly"
    - "MIFA: stored updates start at zero, so the first round does not wait for all clients"
    - >-
      FedStale: it estimates the probabilities with FedAU's cutoff of 50, without which a long absence gives a client a
      weight in the hundreds. Its stored updates follow the decaying rate, as those of MIFA and FedVARP do; its authors
      leave them as they were sent
    - "FedAU: its intervals also advance in a round without participants, which its authors' code skips"
    - >-
      FedAWE: it clips at 0.5, as its authors' code does. They score the mean of all clients' models, which lags under
      long absences, so tuning may choose the server's average instead
  seeds: 5
  last: 5
  target: {metric: test_accuracy, value: 0.45}
  oracles: [FedAvg with 1/p]
  tune:
    grid: {client.lr: [0.025, 0.05, 0.1, 0.2], strategy.server_lr: [1, 2]}
    # Methods that amplify or repeat updates try a smaller server rate in place of a larger one.
    entries:
      FedAdam: {strategy.server_lr: [0.003, 0.01]}
      SCAFFOLD: {strategy.server_lr: [0.5, 1]}
      MIFA: {strategy.server_lr: [0.5, 1]}
      FedVARP: {strategy.server_lr: [0.5, 1]}
      FedStale: {strategy.beta: [0.3, 0.7]}
      FedAU: {strategy.cutoff: [20, 50]}
      FedAWE: {strategy.output: [mean, average]}
      FedAvg with 1/p: {strategy.server_lr: [0.5, 1]}
    trials: {validation: 0.1, evaluate.clients: null}
  columns: [test_accuracy, client_accuracy_p1, rounds_to_target, bytes_sent, bytes_stored, probe_bias2, probe_variance]
  claims:
    - {says: FedVARP beats FedAvg, of: FedVARP, above: FedAvg}
    - {says: FedStale beats FedAvg, of: FedStale, above: FedAvg}
    - {says: FedAU beats FedAvg, of: FedAU, above: FedAvg}
  hours: {full: 2.8, quick: 0.08}
  quick:
    rounds: 16
    client.schedule.rounds: 16
    compare.1.strategy.server_schedule.rounds: 16
    probe.every: 9
    card.seeds: 2
    card.last: 1
    card.target.value: 0.15
    card.tune.grid: {client.lr: [0.1], strategy.server_lr: [1, 2]}
