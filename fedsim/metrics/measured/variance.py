"""Metrics of the variance and bias of the server's update, and of the age of the clients' stored updates."""

from __future__ import annotations

from fedsim.metrics.metric import CHART, Facts, Metric, define_multi_valued_metric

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
        "spread of the participants' updates: their mean squared distance from their average",
        "lower",
        SERVER,
        title="spread of client updates",
        shown_in=("table", "chart"),
        over_rounds="mean",
    ),
    Metric(
        "memory_age_mean",
        "1",
        "number of rounds since a client last took part, averaged over the clients whose update the rule keeps",
        "lower",
        MEMORIES,
        title="age of stored updates, mean",
        shown_in=CHART,
    ),
    Metric(
        "memory_age_max",
        "1",
        "largest number of rounds since a client last took part, among those whose update the rule keeps",
        "lower",
        MEMORIES,
        title="age of stored updates, maximum",
        shown_in=CHART,
    ),
    Metric(
        "memory_drift",
        "norm",
        "rounding error in the server's running mean of the stored updates: its distance from the recomputed mean",
        "lower",
        AUDIT,
    ),
    Metric(
        "control_drift",
        "norm",
        "rounding error in the server's running means of client state, such as SCAFFOLD's control variates: their "
        "largest distance from the recomputed means",
        "lower",
        CONTROLS,
    ),
    Metric(
        "objective_tv",
        "1",
        "total variation distance between the clients' shares of the aggregation weight so far and their intended "
        "weights, where an update counts by its local steps; at a small learning rate, 0 means that no client has had "
        "too much or too little influence",
        "lower",
        ("shares",),
        title="bias of the clients' aggregation weights",
        shown_in=("table", "chart"),
        over_rounds="cumulative",
    ),
    Metric(
        "weight_bias",
        "1",
        "relative error of the strategy's estimate of 1/p_i, averaged over clients; p_i is the participation "
        "probability",
        when=ESTIMATES,
        signed=True,
    ),
    Metric(
        "weight_variance",
        "1",
        "variance over clients of the relative error of the strategy's estimate of 1/p_i",
        "lower",
        ESTIMATES,
    ),
    Metric(
        "num_cutoffs",
        "clients",
        "number of absent clients whose time since their last participation reached the strategy's `cutoff` in "
        "the round",
        when=("told",),
    ),
    Metric(
        "beta",
        "1",
        "weight that FedStale chooses automatically for stored updates, averaged over clients",
        when=("told",),
    ),
    Metric(
        "beta_heuristic",
        "0/1",
        "1 if the automatic `beta` is only a heuristic, because clients do not take part independently with known "
        "probabilities; otherwise 0",
        when=("told",),
    ),
    define_multi_valued_metric(
        "probe_bias2",
        "norm^2",
        "squared bias of a strategy's update v over random cohorts, ||E v - g||^2, where g is the update with "
        "all clients",
        "lower",
        PROBE,
        signed=True,
        title="squared bias of the applied update",
        shown_in=("table", "chart"),
        over_rounds="mean",
    ),
    define_multi_valued_metric(
        "probe_variance",
        "norm^2",
        "variance of a strategy's update v over random cohorts, E||v - E v||^2",
        "lower",
        PROBE,
        signed=True,
        title="variance of the applied update",
        shown_in=("table", "chart"),
        over_rounds="mean",
    ),
    define_multi_valued_metric(
        "probe_bias2_exact",
        "norm^2",
        "`probe_bias2`, computed exactly from a formula",
        "lower",
        PROBE,
        signed=True,
        shown_in=(),
        over_rounds="mean",
    ),
    define_multi_valued_metric(
        "probe_variance_exact",
        "norm^2",
        "`probe_variance`, computed exactly from a formula",
        "lower",
        PROBE,
        signed=True,
        shown_in=(),
        over_rounds="mean",
    ),
    define_multi_valued_metric(
        "probe_error", "norm^2", "standard error of the estimate `probe_variance`", when=PROBE, signed=True
    ),
    Metric(
        "probe_delay",
        "norm^2",
        "squared error caused by staleness: how much the mean of the buffered updates would change if their clients "
        "had trained from the current model",
        "lower",
        when=("probe", "buffered"),
        column=False,
    ),
    Metric(
        "probe_update_error",
        "norm^2",
        "squared distance between the round's actual update, before the server's rate, and the update with all "
        "clients; it includes the error of old stored updates",
        "lower",
        PROBE,
        title="error of the actual update",
        shown_in=CHART,
        over_rounds="mean",
        column=False,
    ),
    Metric(
        "probe_full",
        "norm^2",
        "squared norm of the update with all clients; it gives the scale for `probe_bias2` and `probe_variance`",
        when=PROBE,
        column=False,
    ),
)
