# yaml-language-server: $schema=../schema.json
# Does FOCUS help when clients are rare? The task, the search, the budget and the seeds are those of rare-clients.
#
#   fedsim data get cifar10
#   fedsim reproduce rare-clients-focus

name: rare-clients-focus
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
  - {name: FedStale-recent, strategy: {name: fedstale_recent}}
  - {name: FOCUS, strategy: {name: focus}, client: {clip_norm: null}}

across:
  availability:
    - name: unequal
      participation: {kind: bernoulli, probabilities: &unequal {law: label_dirichlet, alpha: 0.1, mean: 0.1, min: 0.02}}
    - {name: long absences, participation: {kind: markov, probabilities: *unequal, activation: 0.01}}

evaluate: {every: 20, clients: all}

engine: {kind: auto, nodes: 1}

card:
  title: FOCUS against FedAvg and FedStale-recent on CIFAR-10, when clients are rare
  source: {paper: "fedsim's own benchmark, with the law for participation of Wang and Ji, ICLR 2024"}
  ours:
    - "All methods: clients count equally, and the rate decays along a cosine"
    - >-
      FedAvg and FedStale-recent: their runs are those of rare-clients, and were known before FOCUS ran. They clip their
      gradients at a norm of 10
    - >-
      FedStale-recent: it is fedsim's own variant. A pilot on CIFAR-10 chose its options, and saw the test seeds 11, 12
      and 19
    - >-
      FOCUS: it needs plain SGD, so its gradients are not clipped. Its search starts from a twentieth of the others'
      client rate, which gives its step the length of theirs
  seeds: 10
  intervals: simultaneous
  last: 5
  tune:
    search: pattern
    budget: 24
    entries:
      # With 100 clients and five local steps, a step of FOCUS is 20 times as long as one of FedAvg.
      FOCUS: {client.lr: [0.0025]}
    trials: {validation: 0.1, evaluate.clients: null, evaluate.update_variance: false}
  columns: [test_accuracy, client_accuracy_p1, bytes_sent, bytes_stored]
  claims:
    - {says: FOCUS beats FedAvg, of: FOCUS, above: FedAvg}
    - {says: FOCUS beats FedStale-recent, of: FOCUS, above: FedStale-recent}
  hours: {full: 1.2, quick: 0.02}
  quick: {rounds: 16, client.schedule.rounds: 16, card.seeds: 2, card.last: 1, card.tune.budget: 2}
