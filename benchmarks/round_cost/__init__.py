"""Measure what a round costs besides training, on every engine.

    python -m benchmarks.round_cost [--rows fedavg:serial fedvarp small study] [--turns 3] [--other PYTHON]

A row is `STRATEGY:ENGINE` on the large workload, `small:ENGINE` or `study`. Either half selects all its rows. `--other`
is the interpreter of another release, which then runs each row too.

- Large: an MLP 784-3000-3000-10; 10 of 20 clients take one step on two examples. The speed is over the plain loop.
- Small: an MLP 784-200-10; 25 of 50 clients take five steps on 32 examples, with FedStale. It is over `serial`.
- Study: `fedsim compare` on the first comparison of release 0.6, as a whole command. It is over the other release.

The bound is the time in which the measured bandwidth moves the bytes of `count_least_bytes`. Peak memory is the
proportional set size of all processes, which counts shared pages once. It is sampled after the timed rounds.
"""
