"""Whole rounds with `client.kernel: native` against `torch`, on one core: `python -m benchmarks.native [WORKLOAD ...]`.

Each workload has the model, the local work and the strategy of a published experiment, on synthetic images. Every round
ends with an evaluation on as many examples as that experiment evaluates in an average round. Two serial runs take
turns, and the speed is the median ratio of their CPU times after the first round.

Each turn also measures the core's peak rate. The share of it counts the textbook operations of training and evaluation,
so Winograd's algorithm can exceed 100 %. With `--jax` (`pip install jax`), each turn also times the round's SGD steps
and forward passes compiled by XLA, without data loading or a server.
"""
