"""The result of reproducing a paper's experiment (a card): verdicts, measured and published numbers, and provenance."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from math import isfinite
from typing import Any

from fedsim.analysis.cards.claims import (
    PaperClaimResult,
    check_claim_against_round_count,
    check_paper_claim,
    check_rounds_to_target_claim,
)
from fedsim.analysis.comparison import Comparison, build_comparison_tables, list_time_and_update_count_tables
from fedsim.analysis.paired_statistics import compute_t_confidence_interval
from fedsim.analysis.tables import TextTable, format_difference_with_interval, format_mean_with_interval
from fedsim.scenario.card import Card, PublishedResult
from fedsim.scenario.paper_claim import ROUNDS_TO_TARGET, Claim, RoundSelector, describe_metric_and_round


@dataclass(frozen=True)
class PaperReproductionResult:
    """The result of `fedsim reproduce`: the measurements of a paper's experiment (a card) and the tests of its claims.

    Attributes
    ----------
    name : the card's name.
    card : the card's configuration.
    comparison : the comparison of the card's methods.
    quick : whether the reduced `--quick` version was run.
    overrides : the settings that `--set` and `--seeds` overrode.
    data_hashes : SHA-256 of the data, by seed. For a method with its own data, the key is its label and the seed.
    hours, cores : the hours spent on the runs, and the number of cores used.
    """

    name: str
    card: Card
    comparison: Comparison
    quick: bool
    overrides: tuple[str, ...]
    data_hashes: Mapping[str, str]
    hours: float
    cores: int

    @cached_property
    def claim_results(self) -> tuple[PaperClaimResult, ...]:
        """The result of testing each of the paper's claims against the measurements."""
        return tuple(map(self._check_claim, self.card.claims))

    def _check_claim(self, claim: Claim) -> PaperClaimResult:
        other = claim.comparison_baseline
        if claim.metric == ROUNDS_TO_TARGET:
            rounds = self.comparison.rounds_to_target[claim.of]
            if isinstance(other, str):
                return check_rounds_to_target_claim(claim, rounds, self.comparison.rounds_to_target[other])
            return check_claim_against_round_count(claim, rounds)
        other_values = self._get_metric_by_seed(claim.metric, other, claim.at) if isinstance(other, str) else None
        return check_paper_claim(claim, self._get_metric_by_seed(claim.metric, claim.of, claim.at), other_values)

    def _get_metric_by_seed(self, metric: str, label: str, at: RoundSelector) -> list[float]:
        if at is not None:
            return self.comparison.get_metric_values_at_round(metric, label, at)
        measure = next(
            (candidate for candidate in self.comparison.measures if metric in (candidate.name, candidate.metric)), None
        )
        return (
            [float("nan")] * len(self.comparison.seeds) if measure is None else self.comparison.values(measure, label)
        )

    def _format_measured_value(self, published: PublishedResult) -> str:
        """Return, as text, the value that fedsim measured for a number published in the paper."""
        if published.metric == ROUNDS_TO_TARGET:
            return ", ".join(map(str, self.comparison.rounds_to_target[published.of]))
        interval = compute_t_confidence_interval(self._get_metric_by_seed(published.metric, published.of, published.at))
        return format_mean_with_interval(interval) if interval.count else "–"

    @property
    def claims_table(self) -> TextTable:
        """A table of the paper's claims, each with its verdict and the measured difference."""
        rows = tuple(
            (
                result.claim.says,
                result.verdict_text,
                format_difference_with_interval(result.difference) if isfinite(result.difference.mean) else "–",
                str(result.difference.count),
                str(result.claim) + (f" ({result.note})" if result.note else ""),
            )
            for result in self.claim_results
        )
        return TextTable("Claims", ("claim", "verdict", "difference [95 %]", "seeds", "checked"), rows)

    @property
    def published_numbers_table(self) -> TextTable | None:
        """A table of the paper's numbers next to the measured ones, or None if no published numbers are listed."""
        rows = []
        for number in self.card.published:
            in_paper = f"{number.value:g}" + (f" ± {number.spread:g}" if number.spread is not None else "")
            rows.append(
                (
                    number.of,
                    describe_metric_and_round(number.metric, number.at),
                    in_paper,
                    self._format_measured_value(number),
                    number.where,
                )
            )
        header = ("", "metric", "paper", "here (mean ± 95 %)", "where")
        return TextTable("Published numbers", header, tuple(rows)) if rows else None

    @property
    def runs_table(self) -> TextTable:
        """A table of all runs, with hashes of each run's scenario, selected clients, model parameters and data."""
        rows = []
        for entry in self.comparison.entries:
            summary = entry.outcome.summary
            hashes = (str(summary.get(key) or "")[:16] for key in ("scenario_hash", "schedule_hash", "params_sha256"))
            data = self.data_hashes.get(f"{entry.label} {entry.seed}", self.data_hashes.get(str(entry.seed), ""))
            rows.append((entry.label, str(entry.seed), entry.outcome.status, *hashes, data[:16]))
        header = ("", "seed", "state", "scenario hash", "schedule hash", "parameters (sha256)", "data (sha256)")
        return TextTable("Runs", header, tuple(rows))

    @property
    def provenance_table(self) -> TextTable:
        """A table of the source paper and code, the differences from the paper, the seeds and the running time."""
        source, hours = self.card.source, self.card.hours
        expected = hours.quick if self.quick else hours.full
        rows = [("paper", source.paper), ("code", source.code), ("commit read", source.commit)]
        rows += [("our choice", text) for text in self.card.ours]
        rows += [("form", "quick" if self.quick else "full"), *(("changed", text) for text in self.overrides)]
        rows += [("seeds", ", ".join(map(str, self.comparison.seeds)))]
        rows += [("hours", f"{self.hours:.2g} on {self.cores} cores ({expected:g} expected on two)")]
        return TextTable(self.card.title, ("", ""), tuple(rows))

    @property
    def tables(self) -> list[TextTable]:
        """The result tables: the paper's claims, its published numbers, and the measured metrics."""
        return [self.claims_table, *(table for _, table in self._published_and_measured_tables)]

    @cached_property
    def _published_and_measured_tables(self) -> list[tuple[str, TextTable]]:
        """The tables that list a paper's published numbers and the values that fedsim measured when reproducing them.

        Each table is paired with the name of its metric.
        """
        names = [
            *(measure.name for measure in self.comparison.measures),
            *[ROUNDS_TO_TARGET] * (self.comparison.target is not None),
        ]
        published = [] if self.published_numbers_table is None else [("published", self.published_numbers_table)]
        return [
            *published,
            *zip(names, build_comparison_tables(self.comparison), strict=False),
            *list_time_and_update_count_tables(self.comparison),
        ]

    def as_json(self) -> dict[str, Any]:
        """Return the results of reproducing a paper's experiment as a dict for card.json.

        It has the verdicts on the paper's claims, the tables, the values of each run, and hashes.
        """
        comparison = self.comparison.as_json()
        for strategy in comparison["strategies"]:
            for run in strategy["runs"]:
                run["folder"] = run["folder"].rpartition("/")[2]
                run["error"] = run["error"].replace(str(self.comparison.folder), ".")
        return {
            "card": self.name,
            "title": self.card.title,
            "form": "quick" if self.quick else "full",
            "changed": self.overrides,
            "source": vars(self.card.source),
            "ours": self.card.ours,
            "claims": [result.as_json() for result in self.claim_results],
            "hours": {"expected": vars(self.card.hours), "spent": round(self.hours, 4), "cores": self.cores},
            "data": dict(self.data_hashes),
            "schedules": self._collect_participation_hashes(),
            "tables": [{"metric": metric, **vars(table)} for metric, table in self._published_and_measured_tables],
            "comparison": comparison,
        }

    def _collect_participation_hashes(self) -> dict[str, str]:
        """Return hashes of which clients were selected in each round, for the result file of a paper reproduction.

        There is one hash per seed, because all strategies see the same clients for the same seed. A method that ran
        under different conditions, such as other data, gets its own hashes. Their keys join the method's label and the
        seed, as in "fedavg 3".
        """
        hashes: dict[str, str] = {}
        for entry in self.comparison.entries:
            key = f"{entry.label} {entry.seed}" if entry.label in self.comparison.difference_notes else str(entry.seed)
            hashes.setdefault(key, str(entry.outcome.summary.get("schedule_hash") or ""))
        return hashes
