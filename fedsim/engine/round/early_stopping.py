"""Early stopping: the state behind a scenario's `stop` conditions, and the decision to stop."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from fedsim.metrics.registry import higher_is_better
from fedsim.scenario import Stop

NAN = float("nan")


@dataclass(frozen=True)
class EarlyStopping:
    """The state of the stop conditions. It is checkpointed, so a resumed run stops in the same round.

    Attributes
    ----------
    last, best : the latest and the best value of the monitored metric; NaN before the first value.
    since : the number of values since the best one.
    sent_bytes, virtual_s : the bytes sent and the simulated seconds of the whole run so far.
    finite : whether the model is finite.
    """

    last: float = NAN
    best: float = NAN
    since: int = 0
    sent_bytes: float = 0.0
    virtual_s: float = 0.0
    finite: bool = True

    def after_round(self, values: Mapping[str, float]) -> EarlyStopping:
        """Return the state after a round, with updated byte count and simulated time."""
        down_and_up = values.get("bytes_down", 0.0) + values.get("bytes_up", 0.0)
        # Gossip has no server, so it reports `bytes_exchanged` instead of `bytes_down` and `bytes_up`.
        sent = self.sent_bytes + values.get("bytes_exchanged", down_and_up)
        # `virtual_s` is already cumulative, but the bytes are per round.
        return replace(self, sent_bytes=sent, virtual_s=values.get("virtual_s", self.virtual_s))

    def observe(self, stop: Stop | None, values: Mapping[str, float]) -> EarlyStopping:
        """Return the state after observing some metrics, which may include the monitored one.

        >>> watch = EarlyStopping()
        >>> for loss in (3.0, 2.0, 2.5):
        ...     watch = watch.observe(Stop(metric="test_loss", patience=2), {"test_loss": loss})
        >>> watch.best, watch.last, watch.since
        (2.0, 2.5, 1)
        """
        if stop is None or stop.metric is None or stop.metric not in values:
            return self
        value = float(values[stop.metric])
        first = self.best != self.best  # `best` is NaN before the first value.
        better = value > self.best if higher_is_better(stop.metric) else value < self.best
        if first or better:
            return replace(self, last=value, best=value, since=0)
        return replace(self, last=value, since=self.since + 1)

    def stops_without_progress(self, stop: Stop, round: int) -> bool:
        """Return whether the run stops for lack of progress, rather than for reaching a target or a budget.

        >>> EarlyStopping(last=0.3, since=5).stops_without_progress(Stop(metric="test_accuracy", patience=5), round=20)
        True
        """
        return self.find_stop_reason(replace(stop, target=None, max_virtual_s=None, max_bytes=None), round) is not None

    def find_stop_reason(self, stop: Stop | None, round: int | None = None) -> str | None:
        """Return why the run should stop now, or None to continue. `round` is the round that was just evaluated.

        >>> EarlyStopping(last=0.91).find_stop_reason(Stop(metric="test_accuracy", target=0.9))
        'test_accuracy has reached 0.91, the target is 0.9'
        >>> EarlyStopping(last=0.3).find_stop_reason(Stop(metric="test_accuracy", worse_than=((20, 0.5),)), round=20)
        'test_accuracy is 0.3 in round 20, worse than 0.5'
        """
        if stop is None:
            return None
        if stop.metric is not None and stop.target is not None:
            # Both comparisons are false for NaN, so no target is reached before the first evaluation.
            reached = self.last >= stop.target if higher_is_better(stop.metric) else self.last <= stop.target
            if reached:
                return f"{stop.metric} has reached {self.last:g}, the target is {stop.target:g}"
        if stop.patience is not None and self.since >= stop.patience:
            return f"{stop.metric} has not improved on {self.best:g} in {self.since} evaluations"
        for at, value in stop.worse_than or () if stop.metric is not None else ():
            worse = self.last < value if higher_is_better(str(stop.metric)) else self.last > value
            if at == round and worse:
                return f"{stop.metric} is {self.last:g} in round {round}, worse than {value:g}"
        if stop.max_virtual_s is not None and self.virtual_s >= stop.max_virtual_s:
            return f"the virtual clock is at {self.virtual_s:g} s, stop.max_virtual_s is {stop.max_virtual_s:g}"
        if stop.max_bytes is not None and self.sent_bytes >= stop.max_bytes:
            return f"{self.sent_bytes:.0f} bytes have been sent, stop.max_bytes is {stop.max_bytes}"
        return None
