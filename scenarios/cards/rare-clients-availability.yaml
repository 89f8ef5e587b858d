# yaml-language-server: $schema=../schema.json
# Does a correction pay more if clients are rarer? The settings that rare-clients-fashion chose under `unequal`, at
# other mean availabilities.
#
#   fedsim data get fashion-mnist
#   fedsim reproduce rare-clients-availability

extends: rare-clients-length.yaml
name: rare-clients-availability

compare:
  - {name: FedAvg, strategy: {name: fedavg, server_lr: 2}, client: {lr: 0.1}}
  - {name: FedVARP, strategy: {name: fedvarp}, client: {lr: 0.2}}
  - name: FedStale
    strategy: {name: fedstale, beta: 0.25, probabilities: estimated, cutoff: 50}
    client: {lr: 0.2}
    memory: {of: gradient}
  - {name: FedAU, strategy: {name: fedau, server_lr: 2, cutoff: 50}, client: {lr: 0.1}}
  - {name: FedAWE, strategy: {name: fedawe, server_lr: 0.1, output: mean}, client: {lr: 0.2}}

# Every client's probability is halved, or multiplied by ten and capped at 1. Over the five seeds, the three means are
# 0.107, 0.054 and 0.501.
across:
  series:
    - {name: unequal, participation.probabilities.mean: 0.1}
    - {name: mean 0.05, participation.probabilities.mean: 0.05, participation.probabilities.min: 0.01}
    - {name: mean 0.5, participation.probabilities.mean: 1, participation.probabilities.min: 0.2}

card:
  title: Corrections for rare clients at other mean availabilities, on Fashion-MNIST
  tuned_in: rare-clients-fashion
  hours: {full: 0.3, quick: 0.01}
