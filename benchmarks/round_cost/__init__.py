"""Measure what a round costs besides training, on every engine.

    python -m benchmarks.round_cost [--rows fedavg:serial fedvarp study] [--turns 3] [--other PYTHON]

A row is `STRATEGY:ENGINE` on the large workload, or `study`. Either half selects all its rows. `--other`
is the interpreter of another release, which then runs each row too.

- Large: an MLP 784-3000-3000-10; 10 of 20 clients take one step on two examples. The speed is over the plain loop,
  which runs in a process without fedsim.
- Study: `fedsim compare` on the first comparison of release 0.6, as a whole command. It is over the other release.

The bound is the time in which the measured bandwidth moves the bytes of `count_least_bytes`. Peak memory is the
proportional set size of all processes, which counts shared pages once. It is sampled after the timed rounds.
`benchmarks.second_process` measures a small model, in whole runs.
"""
