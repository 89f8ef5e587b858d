# yaml-language-server: $schema=../schema.json
# Server momentum, Muon or reweighting, if the same people supply the data and the times at which their phones charge?
#
#   fedsim reproduce fleet-extrasensory

name: fleet-extrasensory
seed: 31
rounds: 144  # Three days
data:
  dataset: table
  path: data/extrasensory
  time: timestamp
  test_rows: per_client  # The last fifth of each user's rows is the test set.
  label: ["label:LYING_DOWN", "label:SITTING", "label:OR_standing", "label:FIX_walking", "label:FIX_running", "label:BICYCLING"]
  one_hot_label: true
  exclude: ["label*", "*battery*"]  # The battery decides who takes part.
  missing: impute
  missing_values: []  # No number stands for a missing reading.
  normalize: channel
  scale_categories: true  # As in the records. All features are numbers.
model: {name: mlp, hidden: [64]}
task: {metrics: [f1_macro, accuracy], score: f1_macro}
client: {local_steps: 10, batch_size: 32, lr: 0.05}
participation:
  kind: trace
  file: data/extrasensory
  columns:
    state: {any: ["discrete:battery_state:is_charging", "discrete:battery_state:is_full"]}
  timeout_s: 600  # A phone reports once a minute, and is offline after ten minutes of silence.
  align: day  # The users were recorded in different months.
  round_s: 1800
server: {average_rounds: 48}  # The result is an average over one day of models.

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: null}}
  - {name: FedAvgM, strategy: {name: fedavgm}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent}}
  - {name: FedAvg with Muon, strategy: {name: fedavg_muon}}
  - {name: FedStale-recent with Muon, strategy: {name: fedstale_recent, server_optimizer: {kind: muon}}}

tune: {search: climb, budget: auto, momentum: true, trials: {evaluate.update_variance: false}}

evaluate: {every: 12}

engine: {kind: auto, nodes: 1}

card:
  title: Five strategies on ExtraSensory, with its users' own charging times
  source: {paper: "fedsim's own benchmark, with the data of Vaizman, Ellis and Lanckriet, IEEE Pervasive Computing 2017"}
  files: >-
    the .csv.gz files of ExtraSensory's "features and labels" (extrasensory.ucsd.edu) in data/extrasensory of the
    working folder, for the 30 users whose IDs begin with 00EABED2 098A72A5 0A986513 0BFC35E2 1155FF54 1538C99F 24E40C4C
    27E04243 3600D531 40E170A7 4E98F91F 4FC32141 5152A2DF 5EF64122 61359772 797D145F 7D9BB102 96A358A0 99B204C0 A5A30F76
    A5CDF89D A7599A50 BEF6C611 C48CE857 CDA3BBF7 CF722AA9 E65577C1 ECECC2AB F50235E0 FDAA70A1
  ours:
    - "All methods: only 30 of the 60 users take part. Each trains on all its training rows from round 1, and all count equally"
    - "All methods: all seeds replay the same three days, so the intervals say nothing about other days"
    - "FedAvg: it has no server momentum. The others tune their own, and may choose none"
    - >-
      All methods: they are tuned and ranked by the macro F1 of their average model over 48 rounds. A pilot ran the first
      three on these users, without tuning the momentum
    - "Muon: its two entries were added when the others' results were known, and `shrink` is not tuned"
  seeds: 10
  intervals: simultaneous
  last: 3
  columns: [test_f1_macro, test_accuracy]
  claims:
    - {says: FedAvgM beats FedAvg, metric: test_f1_macro, of: FedAvgM, above: FedAvg}
    - {says: FedStale-recent beats FedAvg, metric: test_f1_macro, of: FedStale-recent, above: FedAvg}
    - {says: FedStale-recent beats FedAvgM, metric: test_f1_macro, of: FedStale-recent, above: FedAvgM}
    - {says: FedAvg with Muon beats FedAvgM, metric: test_f1_macro, of: FedAvg with Muon, above: FedAvgM}
    - {says: Muon improves FedStale-recent, metric: test_f1_macro, of: FedStale-recent with Muon, above: FedStale-recent}
  hours: {full: 0.2, quick: 0.02}
  quick: {rounds: 12, card.seeds: 2, card.last: 1, tune.budget: 2}
