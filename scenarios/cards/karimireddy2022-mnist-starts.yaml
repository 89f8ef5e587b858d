# yaml-language-server: $schema=../schema.json
# Why does karimireddy2022-mnist miss the median? This card takes the authors' three initial models and targets, with
# fedsim's dropout and with masks that never change, as theirs. docs/misses.py compares the curves with their logs.
#
#   fedsim data get mnist
#   fedsim reproduce karimireddy2022-mnist-starts
#
# Prediction: the starts matter and the masks do not. With either kind of mask, the mean over the three starts is within
# the published spread, 3.7 points, of 64.27%.

extends: karimireddy2022-mnist.yaml
name: karimireddy2022-mnist-starts

model: {name: "fedsim.cards.networks:bucketing_start", init: module, buffers: frozen}

compare:
  - {name: own masks, strategy: {name: median}}
  - {name: frozen masks, strategy: {name: median}, model.frozen_masks: true}

across:
  start:
    - {name: start 0, model.draw: 0, attack.target: 14}
    - {name: start 1, model.draw: 1, attack.target: 17}
    - {name: start 2, model.draw: 2, attack.target: 1}

card:
  title: The median under the mimic attack, from the initial models and targets of Karimireddy et al.
  ours:
    - this protocol was written after karimireddy2022-mnist had missed the median
    - the frozen masks are not the authors' own, which a GPU drew, and neither are the batches
    - the initial models come from the authors' seeds; their logs have no round 0 that could confirm them
    - each attacker holds one image, which the honest clients lack
  seeds: 1
  published:
    - {of: frozen masks, setting: start 0, value: 0.6348, where: the log of seed 0}
    - {of: frozen masks, setting: start 1, value: 0.6830, where: the log of seed 1}
    - {of: frozen masks, setting: start 2, value: 0.6102, where: the log of seed 2}
  claims:
    - {says: the masks matter less than the tolerance, of: frozen masks, within: own masks, by: 0.074}
  hours: {full: 0.75, quick: 0.03}
