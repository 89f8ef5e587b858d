# yaml-language-server: $schema=../schema.json
# Real people's phones learn to recognize six activities, and train only while they charge.
#
# The data are ExtraSensory's "features and labels" (http://extrasensory.ucsd.edu). Unzip them into a folder
# `extrasensory` beside this file, and leave each user's .csv.gz as it is. If you use them, cite Vaizman, Ellis and
# Lanckriet, "Recognizing Detailed Human Context in the Wild from Smartphones and Smartwatches", IEEE Pervasive
# Computing, 2017.
#
# Each client trains on all its training rows from round 1, including those that its phone recorded later.
name: extrasensory
rounds: 144  # Three days
data:
  dataset: table
  path: extrasensory
  time: timestamp
  test_rows: per_client  # The last fifth of each user's rows is the test set.
  label: ["label:LYING_DOWN", "label:SITTING", "label:OR_standing", "label:FIX_walking", "label:FIX_running", "label:BICYCLING"]
  one_hot_label: true
  exclude: ["label*", "*battery*"]  # The battery decides who takes part.
  missing: impute
  missing_values: []  # No number stands for a missing reading.
  normalize: channel
model: {name: mlp, hidden: [64]}
task: {metrics: [f1_macro, accuracy]}
client: {local_steps: 10, batch_size: 32, lr: 0.05}
participation:
  kind: trace
  file: extrasensory
  columns:
    state: {any: ["discrete:battery_state:is_charging", "discrete:battery_state:is_full"]}
  timeout_s: 600  # A phone reports once a minute, and is offline after ten minutes of silence.
  align: day  # The users were recorded in different months.
  round_s: 1800
server: {average_rounds: 48}  # The result is an average over one day of models.
evaluate: {every: 24}
probe: {every: 18, draws: 50, family: [fedavg]}  # On a log, only the probe shows how much the updates vary.
strategy: {name: fedavg, weights: uniform}
compare: [{name: fedavg, weights: uniform}, fedstale_recent]
seeds: 5
engine: {nodes: 1}
