# yaml-language-server: $schema=../schema.json
# Does one untuned run with `fixed_muon` match the tuned methods of fleet-extrasensory? untuned.md has the protocol.
#
#   fedsim reproduce untuned-extrasensory

name: untuned-extrasensory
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
client: {local_steps: 10, batch_size: 32, lr: 0.01, clip_norm: 10}
participation:
  kind: trace
  file: data/extrasensory
  columns:
    state: {any: ["discrete:battery_state:is_charging", "discrete:battery_state:is_full"]}
  timeout_s: 600  # A phone reports once a minute, and is offline after ten minutes of silence.
  align: day  # The users were recorded in different months.
  round_s: 1800
server: {average_rounds: 14}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: {kind: fixed_muon}}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent, server_optimizer: {kind: fixed_muon}}}

evaluate: {every: 12, update_variance: false}

engine: {kind: auto, nodes: 1}

card:
  title: Two rules with Muon of fixed length and no tuning, on ExtraSensory
  source: {paper: "fedsim's own benchmark, with the data of Vaizman, Ellis and Lanckriet, IEEE Pervasive Computing 2017"}
  files: >-
    the .csv.gz files of ExtraSensory's "features and labels" (extrasensory.ucsd.edu) in data/extrasensory of the
    working folder, for the 30 users whose IDs begin with 00EABED2 098A72A5 0A986513 0BFC35E2 1155FF54 1538C99F 24E40C4C
    27E04243 3600D531 40E170A7 4E98F91F 4FC32141 5152A2DF 5EF64122 61359772 797D145F 7D9BB102 96A358A0 99B204C0 A5A30F76
    A5CDF89D A7599A50 BEF6C611 C48CE857 CDA3BBF7 CF722AA9 E65577C1 ECECC2AB F50235E0 FDAA70A1
  ours:
    - "Both rules: the clients' rate is a constant 0.01, and the result is the average model over a tenth of the rounds"
  seeds: 10
  last: 3
  columns: [test_f1_macro]
  claims:
    - {says: FedStale-recent beats FedAvg, metric: test_f1_macro, of: FedStale-recent, above: FedAvg}
  hours: {full: 0.01, quick: 0.01}
  quick: {rounds: 12, card.seeds: 2, card.last: 1}
