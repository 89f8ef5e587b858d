"""How long the phases of a round take, and the simulated clock."""

from __future__ import annotations

from fedsim.metrics.metric import Facts, Metric, define_timing_metric

CLOCK: Facts = ("clock",)
PROBE: Facts = ("probe",)

METRICS = (
    Metric("virtual_s", "s", "simulated time at the end of the round", "lower", when=CLOCK, title="simulated time (s)"),
    define_timing_metric("choose_s", "time to choose the cohort"),
    define_timing_metric("send_s", "time to send the tasks"),
    define_timing_metric("collect_s", "time to collect the replies"),
    define_timing_metric("train_s", "training time of the slowest host"),
    define_timing_metric("ship_s", "collect time beyond the slowest host's training: transport and waiting"),
    define_timing_metric("reduce_s", "time to combine the nodes' partial sums"),
    define_timing_metric("idle_s", "time that hosts waited for the slowest one, summed over hosts"),
    define_timing_metric("step_s", "time of the strategy's aggregation step"),
    define_timing_metric("record_s", "time to record the round"),
    define_timing_metric("save_s", "time to write a checkpoint", column=False, when=("checkpoints",)),
    define_timing_metric("evaluate_s", "time to evaluate the global model"),
    define_timing_metric("probe_s", "time of the variance probe", column=False, when=PROBE),
    define_timing_metric("round_s", "time from client selection to the end of the server step"),
)
