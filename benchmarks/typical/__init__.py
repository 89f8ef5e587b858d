"""Compare fedsim with a plain PyTorch loop on miniatures of the runs that papers report.

    python -m benchmarks.typical [WORKLOAD ...] [--rounds N] [--json FILE]
    python -m benchmarks.typical --own [--compile]
    python -m benchmarks.typical [WORKLOAD ...] --memory [--other CHECKOUT]

Every workload has 100 clients of unequal size (Dirichlet 0.3), 10 clients per round, one local epoch with a short last
batch, batches of 32, momentum 0.9, weight decay, and an evaluation after every round. The test set is a sixth of the
training set, as in Fashion-MNIST. The data is synthetic, with 120 to 600 examples per client on average. fedsim runs on
its serial engine, and also writes its run folder and its database. Both sides save a checkpoint every fourth round.

Both sides get the same module class, file, clients and cohorts. The plain loop has a process that never imports fedsim.
A fedsim callback starts its rounds, in the order F P P F F P ..., so the two take turns under the same machine load.
Each round gives one ratio of CPU times (plain loop / fedsim; above 1 means that fedsim is faster), and `speed` is their
median. `whole` is the ratio of the totals, including loading, set-up and the final files, but not imports. `peak` is
fedsim's share of the core's peak rate, and `JAX` its speed over JAX, both as in `benchmarks.native`.

The plain loop is a strong baseline: it keeps the data in tensors, has no DataLoader, and augments whole batches.

`--own` runs six models that only PyTorch can train instead, with 64 examples per client. `--compile` adds the plain
loop with `torch.compile`, which needs a C++ compiler: its speed over the plain loop, and the wall seconds that it
takes to compile from an empty cache.

`--memory` runs fedsim alone, and prints each workload's peak resident memory instead of its speed.
"""
