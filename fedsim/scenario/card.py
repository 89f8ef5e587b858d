"""The `card:` section, which describes a published experiment to reproduce: its source and the claims to test."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from annotated_types import Ge, Gt, MinLen

from fedsim.metrics.registry import check_target_in_metric_range, explain_unrankable_metric
from fedsim.scenario.paper_claim import ROUNDS_TO_TARGET, Claim, RoundSelector, check_claimed_metric_and_round
from fedsim.scenario.tuning import Tuning

NonEmptyText = Annotated[str, MinLen(1)]
BYTES_SENT = "bytes_sent"
BYTES_STORED = "bytes_stored"
NOT_READ = "not read"
MISSING_TARGET_MESSAGE = "needs card.target, the value that the metric has to reach"


@dataclass(frozen=True, kw_only=True)
class PaperSource:
    """The paper and the code repository that a reproduced experiment comes from."""

    paper: NonEmptyText
    """The citation of the paper: authors, title or method, venue and arXiv number."""
    code: NonEmptyText = NOT_READ
    """The authors' code repository, if it was consulted."""
    commit: NonEmptyText = NOT_READ
    """The commit of the authors' code repository that was consulted."""


@dataclass(frozen=True, kw_only=True)
class MetricTarget:
    """A target value for a metric. `rounds_to_target` counts the rounds that a run needs to reach it."""

    metric: NonEmptyText
    """The name of the metric that must reach the target, such as test_accuracy."""
    value: float
    """The value that the metric must reach."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the metric is unknown or can never reach the target value."""
        if (metric_error := explain_unrankable_metric(self.metric)) is not None:
            yield "metric", metric_error
        elif (value_error := check_target_in_metric_range(self.metric, self.value)) is not None:
            yield "value", value_error


@dataclass(frozen=True, kw_only=True)
class PublishedResult:
    """A result that a paper reports, which is shown next to the reproduced result."""

    of: NonEmptyText
    """The label of the entry under `compare:` that reproduces the paper's result."""
    metric: NonEmptyText = "test_accuracy"
    """The name of the metric that the paper reports, or rounds_to_target. Use fedsim's units: accuracies are fractions,
    not percentages."""
    value: float
    """The value that the paper reports."""
    spread: float | None = None
    """The uncertainty that the paper reports: the number after the plus-minus sign."""
    where: NonEmptyText
    """The table, figure or page of the paper that reports the result."""
    at: RoundSelector = None
    """The round that the paper's result refers to, or `best` for the best evaluation. The default is the end of the
    run."""
    setting: str | None = None
    """The name of a setting under `across:`, with the values of several axes joined by ", ". The default is all."""
    tolerance: Annotated[float, Ge(0)] | None = None
    """The value is met if the mean over the seeds is at most this far from it. With null, it gets no verdict."""
    at_most: bool = False
    """Whether any lower mean meets the value too."""


@dataclass(frozen=True, kw_only=True)
class ExpectedRunningTime:
    """The expected running time of a reproduced experiment on two CPU cores."""

    full: Annotated[float, Gt(0)]
    """The running time of the full experiment, in hours."""
    quick: Annotated[float, Gt(0)]
    """The running time with `--quick`, in hours."""


@dataclass(frozen=True, kw_only=True)
class Card:
    """Describes how to reproduce a paper's experiment: the source, the claims to test and a shorter version.

    `fedsim reproduce` runs the entries of `compare:` and tests the claims.
    """

    title: NonEmptyText
    """A one-line title for the reproduced experiment."""
    source: PaperSource
    """The paper that the experiment comes from, and its code if that was consulted."""
    ours: tuple[NonEmptyText, ...] = ()
    """How this experiment differs from the paper, and which values were chosen where the paper does not give them."""
    files: str | None = None
    """The data files that the user must provide, and where to put them, if `fedsim data get` cannot download them."""
    claims: Annotated[tuple[Claim, ...], MinLen(1)]
    """The paper's claims that `fedsim reproduce` tests."""
    published: tuple[PublishedResult, ...] = ()
    """Results that the paper reports, shown next to the measured ones."""
    seeds: Annotated[int, Ge(1)] = 5
    """The number of seeds to run, counting up from the scenario's seed."""
    last: Annotated[int, Ge(1)] = 1
    """The final value of a metric is the mean of this many evaluations at the end of the run."""
    baseline: str | None = None
    """The label of the entry under `compare:` that the result tables use as the baseline. The default is the first
    entry."""
    target: MetricTarget | None = None
    """The metric and the value that a run must reach. `rounds_to_target` counts the rounds until it does."""
    hours: ExpectedRunningTime
    """The expected running time of the experiment on two CPU cores."""
    quick: Annotated[Mapping[str, Any], MinLen(1)]
    """The settings that `--quick` overrides to shorten the experiment, by dotted key: {rounds: 100, card.seeds: 3}."""
    tune: Tuning | None = None
    """The same as the section `tune`, but for `fedsim reproduce` alone."""
    columns: tuple[NonEmptyText, ...] = ()
    """The columns of the main table: first the metric that ranks the entries, then metrics, rounds_to_target,
    bytes_sent or bytes_stored. The default is what the claims measure, in their order. bytes_stored is the state of
    the server and of all clients, also of those that never take part. If a rule forgets updates, it counts the most
    that are kept at one time. It leaves out what only the probe stores."""
    oracles: tuple[NonEmptyText, ...] = ()
    """The entries that are given what the others must estimate. They are marked, and cannot win."""
    intervals: Literal["separate", "simultaneous"] = "separate"
    """`simultaneous` widens the intervals of differences by Bonferroni's correction for the number of entries, so that
    those of one setting and metric hold together with 95 %. Claims and the winner then rest on them."""
    tuned_in: NonEmptyText | None = None
    """The card whose tuning chose the settings of these entries. Tables name it instead of calling them not tuned."""

    @property
    def shown_columns(self) -> tuple[str, ...]:
        """`columns`, or their default."""
        claimed = [claim.metric for claim in self.claims]
        if self.target and claimed[0] == ROUNDS_TO_TARGET:
            claimed.insert(0, self.target.metric)
        return self.columns or tuple(dict.fromkeys(claimed))

    @property
    def metrics(self) -> tuple[str, ...]:
        """The names of the metrics that the paper's claims and published results refer to."""
        named = [*(result.metric for result in self.claims), *(result.metric for result in self.published)]
        derived = ROUNDS_TO_TARGET, BYTES_SENT, BYTES_STORED
        return tuple(dict.fromkeys(name for name in (*named, *self.columns) if name not in derived))

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for invalid metrics in the description of a paper's experiment.

        A metric is invalid if it is unknown, or if it is `rounds_to_target` and no target value is given.
        """
        for index, claim in enumerate(self.claims):
            if claim.metric == ROUNDS_TO_TARGET and self.target is None:
                yield f"claims.{index}.metric", MISSING_TARGET_MESSAGE
        for index, column in enumerate(self.columns):
            if column == ROUNDS_TO_TARGET and self.target is None:
                yield f"columns.{index}", MISSING_TARGET_MESSAGE
            elif index == 0 and (problem := explain_unrankable_metric(column)) is not None:
                yield "columns.0", problem
            elif column not in (BYTES_SENT, BYTES_STORED):
                yield from ((f"columns.{index}", text) for _, text in check_claimed_metric_and_round(column, None))
        for index, result in enumerate(self.published):
            if result.metric == ROUNDS_TO_TARGET and self.target is None:
                yield f"published.{index}.metric", MISSING_TARGET_MESSAGE
            for key, message in check_claimed_metric_and_round(result.metric, result.at):
                yield f"published.{index}.{key}", message
