"""The result of reproducing a paper's experiment (a card): verdicts, measured and published numbers, and provenance."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from itertools import chain
from math import isfinite
from pathlib import Path
from typing import Any

from fedsim.analysis.cards.claims import (
    PaperClaimResult,
    apply_margins,
    check_claim_against_round_count,
    check_paper_claim,
    check_rounds_to_target_claim,
)
from fedsim.analysis.cards.records import RunRecord
from fedsim.analysis.cards.verdicts import Verdict, build_verdict_tables, judge_added_methods
from fedsim.analysis.comparison import Comparison
from fedsim.analysis.results.facts import Settings, explain_zero_gap
from fedsim.analysis.results.methods import add_setting
from fedsim.analysis.results.paired_statistics import compute_t_confidence_interval
from fedsim.analysis.run_result import NOT_RUN
from fedsim.analysis.views.card import (
    build_difference_tables,
    build_summary_table,
    name_level,
    pair_values,
    read_rounds_to_target,
    read_values,
)
from fedsim.analysis.views.cells import format_difference_with_interval
from fedsim.analysis.views.chart import AxisOptions, Chart, MetricSubplot
from fedsim.analysis.views.comparison import list_measured_tables
from fedsim.analysis.views.table import Table, format_mean_with_interval
from fedsim.analysis.views.tuning import build_choices_table
from fedsim.metrics.registry import get_display_name
from fedsim.scenario.card import Card, PublishedResult
from fedsim.scenario.paper_claim import ROUNDS_TO_TARGET, Claim, describe_metric_and_round


@dataclass(frozen=True)
class PaperReproductionResult:
    """The result of `fedsim reproduce`: the measurements of a paper's experiment (a card) and the tests of its claims.

    Attributes
    ----------
    name : the card's name.
    card : the card's configuration.
    comparison : the comparison of the card's methods, in the first setting if there are several.
    quick : whether the reduced `--quick` version was run.
    overrides : the settings that `--set` and `--seeds` overrode.
    data_hashes : SHA-256 of the data, by seed. For a method with its own data, the key is its label and the seed.
    hours, cores : the hours spent on the runs, and the number of cores used.
    settings : the comparison in each setting, by its name.
    records : the finished runs and trials.
    added : the labels of the methods that `--add` added.
    """

    name: str
    card: Card
    comparison: Comparison
    quick: bool
    overrides: tuple[str, ...]
    data_hashes: Mapping[str, str]
    hours: float
    cores: int
    settings: Mapping[str, Comparison] = field(default_factory=dict)
    records: tuple[RunRecord, ...] = ()
    added: tuple[str, ...] = ()

    @property
    def comparisons(self) -> dict[str, Comparison]:
        """The comparisons by the name of their setting, which is empty without `across`."""
        return dict(self.settings or {"": self.comparison})

    @property
    def results(self) -> Settings:
        return {setting: comparison._results for setting, comparison in self.comparisons.items()}

    @property
    def folder(self) -> Path:
        return self.comparison.folder if "" in self.comparisons else self.comparison.folder.parents[1]

    @cached_property
    def not_run(self) -> dict[str, list[int]]:
        """The seeds that have not been run, by entry and setting."""
        seeds: dict[str, list[int]] = {}
        for setting, comparison in self.comparisons.items():
            for run in comparison.entries:
                if run.outcome.status == NOT_RUN:
                    seeds.setdefault(add_setting(run.label, setting), []).append(run.seed)
        return seeds

    @cached_property
    def claim_results(self) -> tuple[PaperClaimResult, ...]:
        """The result of testing each of the paper's claims against the measurements, in each of its settings."""
        return tuple(
            _check_claim(replace(claim, says=f"{claim.says} ({setting})") if setting else claim, comparison)
            for claim in self.card.claims
            for setting, comparison in self.comparisons.items()
            if claim.setting in (None, setting)
        )

    @cached_property
    def verdicts(self) -> list[Verdict]:
        """How each added method compares with the baseline and the card's best method, in each setting."""
        if not self.added:
            return []
        settings = self.comparisons.items()
        return [one for setting in settings for one in judge_added_methods(self.card, *setting, self.added)]

    @property
    def verdict_tables(self) -> list[Table]:
        return [*build_verdict_tables(self.card, self.comparisons, self.verdicts)]

    @cached_property
    def published_values(self) -> list[dict[str, Any]]:
        """Each published value with the measured `values`, their `mean` and `text`, and the `verdict`."""
        return [
            vars(number) | {"setting": setting} | _measure_published_value(number, comparison, quick=self.quick)
            for number in self.card.published
            for setting, comparison in self.comparisons.items()
            if number.setting in (None, setting)
        ]

    @cached_property
    def summary_tables(self) -> list[Table]:
        """The main table of each setting that has a run."""
        return [
            build_summary_table(self.card, setting, comparison, self.records)
            for setting, comparison in self.comparisons.items()
            if any(run.outcome.status != NOT_RUN for run in comparison.entries)
        ]

    @property
    def panels(self) -> list[Chart]:
        """The plots of the comparison, or with `across` the main metric in each setting."""
        if "" in self.comparisons:
            return self.comparison.panels
        metric = self.card.shown_columns[0]
        curves = {setting: comparison.curves(metric, band="none") for setting, comparison in self.comparisons.items()}
        y = AxisOptions(get_display_name(metric))
        return [
            MetricSubplot(setting, bands, metric, setting=setting, y=y, notes=explain_zero_gap(metric, bands))
            for setting, bands in curves.items()
            if bands
        ]

    @property
    def claims_table(self) -> Table:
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
        return Table("Claims", ("claim", "verdict", f"difference {name_level(self.card)}", "seeds", "checked"), rows)

    @property
    def published_numbers_table(self) -> Table | None:
        """A table of the paper's numbers next to the measured ones, or None if no published numbers are listed."""
        rows = []
        for number in self.published_values:
            in_paper = f"{number['value']:g}" + (f" ± {number['spread']:g}" if number["spread"] is not None else "")
            rows.append(
                (
                    add_setting(self.comparison.paper_names.get(number["of"], number["of"]), number["setting"]),
                    describe_metric_and_round(number["metric"], number["at"]),
                    in_paper,
                    number["text"],
                    number["where"],
                    number["verdict"],
                )
            )
        header = ("", "metric", "paper", "here (mean ± 95 %)", "where", "verdict")
        return Table("Published numbers", header, tuple(rows)) if rows else None

    @property
    def runs_table(self) -> Table:
        """A table of all runs, with hashes of each run's scenario, selected clients, model parameters and data."""
        rows = []
        records = {record.summary["run"]: record for record in self.records}
        for setting, comparison in self.comparisons.items():
            for entry in comparison.entries:
                summary = entry.outcome.summary
                hashes = (
                    str(summary.get(key) or "")[:16] for key in ("scenario_hash", "schedule_hash", "params_sha256")
                )
                record = records.get(summary.get("run", ""))
                origin = ("", "", "") if record is None else (record.data[:16], record.commit, record.kernel)
                rows.append(
                    (add_setting(entry.label, setting), str(entry.seed), entry.outcome.status, *hashes, *origin)
                )
        header = ("", "seed", "state", "scenario hash", "schedule hash", "parameters (sha256)", "data (sha256)")
        return Table("Runs", (*header, "commit", "kernel"), tuple(rows))

    @property
    def provenance_table(self) -> Table:
        """A table of the source paper and code, the differences from the paper, the seeds and the running time."""
        source = self.card.source
        hours = self.card.hours
        expected = hours.quick if self.quick else hours.full
        rows = [("paper", source.paper), ("code", source.code), ("commit read", source.commit)]
        rows += [("our choice", text) for text in self.card.ours]
        rows += [("form", "quick" if self.quick else "full"), *(("changed", text) for text in self.overrides)]
        rows += [("seeds", ", ".join(map(str, self.comparison.seeds)))]
        rows += [("hours", f"{self.hours:.2g} on {self.cores} cores ({expected:g} expected on two)")]
        return Table(self.card.title, ("", ""), tuple(rows), prose=1)

    @property
    def tables(self) -> list[Table]:
        """The result tables: the paper's claims, its published numbers, and the measured metrics."""
        return [self.claims_table, *(table for _, table in self._published_and_measured_tables)]

    @cached_property
    def _published_and_measured_tables(self) -> list[tuple[str, Table]]:
        """Each table comes after the name of its metric."""
        chosen = build_choices_table(self.results, with_verdicts=True)
        optional = {"published": self.published_numbers_table, "tuning": chosen}
        tables = [(name, table) for name, table in optional.items() if table is not None]
        is_plain = "" in self.comparisons and not (
            self.card.columns or self.added or self.card.intervals == "simultaneous"
        )
        if not is_plain or any(run.outcome.curves is not None for run in self.comparison.entries):
            tables += [("summary", table) for table in self.summary_tables]
            return tables + [("differences", table) for table in build_difference_tables(self.card, self.comparisons)]
        return [*tables, *list_measured_tables(self.comparison)]

    def as_json(self) -> dict[str, Any]:
        """Return the content of card.json: the verdicts, the tables, the values of each run, and hashes."""
        comparisons = {setting: self._describe_comparison(one) for setting, one in self.comparisons.items()}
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
            "tables": [*self._describe_tables()],
            "published": self.published_values,
            "added": self.added,
            "verdicts": [*map(asdict, self.verdicts)],
            "not_run": self.not_run,
            "seeds": self.comparison.seeds,
            "runs": [_describe_record(record) for record in self.records],
            **({"comparison": comparisons[""]} if "" in comparisons else {"settings": comparisons}),
        }

    def _describe_tables(self) -> Iterator[dict[str, Any]]:
        # Programs look up a row by its entry's label.
        labeled = {setting: replace(one, paper_names={}) for setting, one in self.comparisons.items()}
        result = replace(self, comparison=next(iter(labeled.values())), settings=labeled)
        for metric, table in result._published_and_measured_tables:
            yield {"metric": metric} | {key: getattr(table, key) for key in ("title", "header", "rows", "notes")}

    def _describe_comparison(self, comparison: Comparison) -> dict[str, Any]:
        described = comparison.as_json()
        for strategy in described["strategies"]:
            for index, run in enumerate(strategy["runs"]):
                run["folder"] = run["folder"].rpartition("/")[2]
                run["error"] = run["error"].replace(str(self.folder), ".")
                if run["status"] == NOT_RUN and "rounds_to_target" in strategy:
                    strategy["rounds_to_target"][index] = None
        return described

    def _collect_participation_hashes(self) -> dict[str, str]:
        """Methods share a seed's schedule. One that ran under other conditions gets keys such as "fedavg 3"."""
        hashes: dict[str, str] = {}
        for setting, comparison in self.comparisons.items():
            for entry in (entry for entry in comparison.entries if entry.outcome.status != NOT_RUN):
                key = f"{entry.label} {entry.seed}" if entry.label in comparison.difference_notes else str(entry.seed)
                hashes.setdefault(add_setting(key, setting), str(entry.outcome.summary.get("schedule_hash") or ""))
        return hashes


def _describe_record(record: RunRecord) -> dict[str, Any]:
    fields = {name: value for name, value in vars(record).items() if name not in ("summary", "curves", "exit_code")}
    if record.summary.get("edition") is not None:
        fields["edition"] = record.summary["edition"]
    return fields | {
        "step_variance": record.step_variance,
        "version": record.summary.get("versions", {}).get("fedsim", ""),
        "processor": record.summary.get("machine", {}).get("processor", ""),
    }


def _check_claim(claim: Claim, comparison: Comparison) -> PaperClaimResult:
    level = comparison.difference_level
    other = claim.comparison_baseline if isinstance(claim.comparison_baseline, str) else None
    if claim.metric == ROUNDS_TO_TARGET:
        rounds = read_rounds_to_target(comparison, claim.of, other)
        if not rounds:
            return check_paper_claim(claim, [])
        if other is None:
            return check_claim_against_round_count(claim, rounds, level)
        return check_rounds_to_target_claim(claim, rounds, read_rounds_to_target(comparison, other, claim.of), level)
    labels = [claim.of] if other is None else [claim.of, other]
    paired = pair_values(comparison, claim.metric, claim.at)
    seeds = [seed for seed in comparison.seeds if all(seed in paired.values[label] for label in labels)]
    values, *others = ([paired.values[label][seed] for seed in seeds] for label in labels)
    # What is wrong with the runs of a third method is no obstacle to this claim.
    results = comparison._results
    own = replace(results, groups={label: results.groups[label] for label in labels})
    obstacles = own.pair(claim.metric, {}, paired.better, is_final=claim.at is None).obstacles
    result = check_paper_claim(claim, values, next(iter(others), None), level, obstacles)
    if "unreliable" in obstacles:
        doubt = results.runs.list_marks(claim.metric, chain(*own.groups.values())).get("unreliable")
        return replace(result, note=f"unreliable: {doubt}") if doubt else result
    if other is None:
        return result
    return apply_margins(result, paired.get_margin(claim.of) or 0, paired.get_margin(other) or 0, paired.better)


def _measure_published_value(number: PublishedResult, comparison: Comparison, *, quick: bool) -> dict[str, Any]:
    values = read_values(comparison, number.metric, number.of, number.at)
    interval = compute_t_confidence_interval(values)
    text = format_mean_with_interval(interval)
    if number.metric == ROUNDS_TO_TARGET:
        text = ", ".join(map(str, read_rounds_to_target(comparison, number.of))) or "–"
    seeds = sum(run.label == number.of and run.outcome.status != NOT_RUN for run in comparison.entries)
    if seeds < len(values):
        verdict = "incomplete" if seeds else NOT_RUN
    elif quick or number.tolerance is None or seeds < 2:
        verdict = ""
    else:
        excess = interval.mean - number.value
        is_close = (excess if number.at_most else abs(excess)) <= number.tolerance
        verdict = "met" if is_close and interval.count == seeds else "missed"
    return {"values": values, "mean": interval.mean, "seeds": seeds, "text": text, "verdict": verdict}
