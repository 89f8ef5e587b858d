# yaml-language-server: $schema=../schema.json
# Does one untuned run with `fixed_muon` match the tuned methods of fleet-extrasensory? untuned.md has the protocol.
#
#   fedsim reproduce untuned-extrasensory

extends: fleet-extrasensory.yaml
name: untuned-extrasensory

client: {lr: 0.01, clip_norm: 10, schedule: null}

server: {average_rounds: 14}

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_optimizer: {kind: fixed_muon}}}
  - {name: FedStale-recent, strategy: {name: fedstale_recent, server_optimizer: {kind: fixed_muon}}}

tune: null

evaluate: {clients: null, update_variance: false}

card:
  title: Two rules with Muon of fixed length and no tuning, on ExtraSensory
  ours:
    - "Both rules: the clients' rate is a constant 0.01, and the result is the average model over a tenth of the rounds"
  seeds: 10
  columns: [test_f1_macro]
  claims:
    - {says: FedStale-recent beats FedAvg, metric: test_f1_macro, of: FedStale-recent, above: FedAvg}
  hours: {full: 0.01, quick: 0.01}
  quick: {rounds: 12, card.seeds: 2, card.last: 1}
