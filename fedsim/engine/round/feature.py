"""The one way in which an optional feature joins the round loop, and the state that checkpoints save.

The loop calls each method of `RoundFeature` on all features of a run, in the order of `features.list_features`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, TypeVar

from fedsim.core import Failure
from fedsim.metrics.summary_types import Summary

# `fedsim.run` imports the callbacks before its fork server starts, which must precede PyTorch.
if TYPE_CHECKING:
    from fedsim.backends.grid import RoundWork
    from fedsim.engine.experiment.client_evaluation import ServerModels
    from fedsim.participation.simulator import RoundAttendance
    from fedsim.server.base import RoundResult
    from fedsim.server.gossip import GossipRoundResult

ProgressT = TypeVar("ProgressT")
OutcomeT = TypeVar("OutcomeT")


@dataclass
class RunState(Generic[ProgressT]):
    """What the driver saves in a checkpoint. Each field but `progress` belongs to a feature, which keeps it current."""

    progress: ProgressT
    early_stopping: Any = None
    privacy: Any = None
    pause: Any = None
    group_counts: Any = None
    selection: Any = None
    average: Any = None
    log_time: Any = None
    plain_weights: Any = None
    uploads: Any = None


@dataclass
class RoundRecord(Generic[ProgressT, OutcomeT]):
    """A round after its step. Features may add to `values`, ask for an evaluation, and clear `is_changed`."""

    number: int
    attendance: RoundAttendance
    outcome: OutcomeT
    before: ProgressT
    """The loop's progress before the round."""
    values: dict[str, float]
    is_evaluated: bool
    is_finite: bool
    is_changed: bool = True


GossipRecord: TypeAlias = "RoundRecord[object, GossipRoundResult]"
AnyRecord: TypeAlias = "RoundRecord[object, RoundResult | GossipRoundResult]"


class RoundFeature:
    """Base class of what stands beside the round loop. Each method does nothing by default."""

    awaits_evaluations = False
    """Whether an evaluation may stop the run, so that the next round must wait for it."""

    def start(self, state: RunState[Any]) -> None:
        """Add this feature's part to the state before round 1."""

    def restore(self, state: RunState[Any]) -> None:
        """Continue from the initial state or a checkpoint."""

    def between_rounds(self) -> tuple[str, str] | None:
        """Return a status and a reason to end the run. The last round's checkpoint has been saved."""
        return None

    def before_round(self, round: int) -> None:
        """Prepare a round, before its participants are known."""

    def after_choice(self, round: int, work: RoundWork) -> RoundWork:
        """Return the work to send to the nodes."""
        return work

    def on_failures(self, round: int, failures: Sequence[Failure]) -> None:
        """See the clients' failures before they may end the run."""

    def after_step(self, record: RoundRecord[Any, Any]) -> None:
        """Count a round, and add its metrics. An override names the record of the loops that it serves."""

    def describe_clients(self) -> dict[str, Any]:
        """Return arrays with one value per client, in a round that is evaluated."""
        return {}

    def before_evaluation(self, round: int) -> dict[str, float]:
        """Return metrics to report with the evaluation, which may end after later rounds."""
        return {}

    def score_clients(self, round: int, models: ServerModels) -> Any:
        """Return scores that only the nodes can compute, for the evaluation of each client, or None."""

    def after_evaluation(self, round: int, values: dict[str, float]) -> None:
        """See an evaluation's metrics, or remove some before they are reported."""

    def finish(self) -> None:
        """Warn about the run as a whole."""

    def summarize(self) -> Summary:
        """Return entries of the run's summary."""
        return {}
