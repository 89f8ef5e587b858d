"""Timing metrics: the wall-clock time of each phase of a round, and the simulated time."""

from __future__ import annotations

from typing import Final

from fedsim.metrics.metric import CHART, DETAIL, Facts, Metric, define_timing_metric

VIRTUAL_S: Final = "virtual_s"
VIRTUAL_WORK_S = "virtual_work_s"
CLOCK: Facts = ("clock",)
PROBE: Facts = ("probe",)

METRICS = (
    Metric(
        VIRTUAL_S,
        "s",
        "simulated time at the end of the round; with a trace, the time on its log, also without `devices`",
        "lower",
        when=CLOCK,
        title="simulated time (s)",
        shown_in=("progress", *DETAIL),
    ),
    Metric(
        VIRTUAL_WORK_S,
        "s",
        "summed durations of the rounds so far, without the waiting between them",
        "lower",
        when=("clock", "trace"),
        title="simulated work (s)",
    ),
    define_timing_metric("choose_s", "time to choose the round's clients"),
    define_timing_metric("send_s", "time to send the training tasks to the worker processes"),
    define_timing_metric("collect_s", "time spent waiting for the clients' replies, including their training"),
    define_timing_metric("train_s", "training time of the slowest worker process; a part of `collect_s`"),
    define_timing_metric("ship_s", "time for data transfer and waiting: `collect_s` minus `train_s`"),
    define_timing_metric("reduce_s", "the same as `step_s`"),
    define_timing_metric("idle_s", "total time that the other worker processes waited for the slowest one"),
    define_timing_metric("step_s", "time to aggregate the client updates and update the global model"),
    define_timing_metric("record_s", "time to compute and record the round's metrics"),
    define_timing_metric("save_s", "time to write a checkpoint", column=False, when=("checkpoints",)),
    define_timing_metric("evaluate_s", "time to evaluate the global model"),
    define_timing_metric("probe_s", "time to estimate the update's bias and variance", column=False, when=PROBE),
    define_timing_metric("round_s", "time from client selection to the end of the server step", shown_in=CHART),
)
