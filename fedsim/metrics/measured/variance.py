"""Variance and bias of the server's update, and the staleness of stored client updates (memories)."""

from __future__ import annotations

from fedsim.metrics.metric import Facts, Metric, define_tagged_metric

SERVER: Facts = ("server",)
MEMORIES: Facts = ("server", "memories")
AUDIT: Facts = ("server", "audit")
CONTROLS: Facts = ("server", "controls")
ESTIMATES: Facts = ("estimates",)
PROBE: Facts = ("probe",)

METRICS = (
    Metric(
        "update_norm",
        "norm",
        "Euclidean norm of the aggregated update, before the server optimizer",
        "lower",
        when=SERVER,
    ),
    Metric(
        "update_variance",
        "norm^2",
        "(1/|S|) sum_i ||delta_i - mean||^2 over the cohort",
        "lower",
        SERVER,
        title="update variance over the cohort",
    ),
    Metric(
        "memory_age_mean",
        "1",
        "mean over clients of the rounds since they last took part",
        "lower",
        MEMORIES,
        title="age of stored updates, mean",
    ),
    Metric(
        "memory_age_max",
        "1",
        "largest number of rounds since a client last took part",
        "lower",
        MEMORIES,
        title="age of stored updates, maximum",
    ),
    Metric(
        "memory_drift",
        "norm",
        "distance between the running mean of the stored updates and the recomputed mean",
        "lower",
        AUDIT,
    ),
    Metric(
        "control_drift",
        "norm",
        "largest distance between a correction's running means and the means recomputed from the clients' state",
        "lower",
        CONTROLS,
    ),
    Metric(
        "objective_tv",
        "1",
        "total variation distance of the effective from the target objective weights",
        "lower",
        SERVER,
        title="distance from the target objective",
    ),
    Metric("weight_bias", "1", "mean over clients of estimated weight times p_i, minus 1", when=ESTIMATES, signed=True),
    Metric(
        "weight_variance",
        "1",
        "mean over clients of the squared deviation of estimated weight times p_i",
        "lower",
        ESTIMATES,
    ),
    Metric("num_cutoffs", "clients", "clients whose participation interval was cut off in this round", when=("told",)),
    Metric(
        "beta", "1", "weight of the stored updates if the strategy chooses it, averaged over clients", when=("told",)
    ),
    Metric(
        "beta_heuristic",
        "0/1",
        "1 if beta is heuristic, because participation is not independent Bernoulli with known probabilities",
        when=("told",),
    ),
    define_tagged_metric(
        "probe_bias2",
        "norm^2",
        "||E v - g||^2 of the update a strategy would apply",
        "lower",
        PROBE,
        signed=True,
        title="squared bias of the applied update",
    ),
    define_tagged_metric(
        "probe_variance",
        "norm^2",
        "E||v - E v||^2 of the update a strategy would apply",
        "lower",
        PROBE,
        signed=True,
        title="variance of the applied update",
    ),
    define_tagged_metric("probe_bias2_exact", "norm^2", "closed form of probe_bias2", "lower", PROBE, signed=True),
    define_tagged_metric(
        "probe_variance_exact", "norm^2", "closed form of probe_variance", "lower", PROBE, signed=True
    ),
    define_tagged_metric("probe_error", "norm^2", "standard error of probe_variance", when=PROBE, signed=True),
    Metric(
        "probe_delay",
        "norm^2",
        "squared change of the buffer's mean update if its clients had trained from the current model",
        "lower",
        when=("probe", "buffered"),
        column=False,
    ),
    Metric(
        "probe_full",
        "norm^2",
        "||g||^2 of the full-participation update g, which is the squared error of a zero update",
        when=PROBE,
        column=False,
    ),
)
