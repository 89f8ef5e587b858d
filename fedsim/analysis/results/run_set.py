"""Stored runs as tables and figures see them: each has a method, settings by key, and metrics.

A *key* is a dotted scenario key, an axis of `across:`, or `strategy`, which stands for the method's name. Runs are
averaged only if they differ in nothing but the seed.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache, reduce
from operator import ior
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.analysis.results.definitions import find_mixed_definitions, note_label_unit
from fedsim.analysis.results.methods import NUM_COLORS, assign_styles
from fedsim.analysis.results.omitted_values import can_omit
from fedsim.analysis.results.own_runs import PlannedRow
from fedsim.analysis.results.recorded import RecordedRow
from fedsim.analysis.results.run_grouping import IGNORED_SECTIONS, MAX_CACHED_LENGTH, SECTION_PATTERN, flatten_yaml
from fedsim.analysis.results.study_plan import PlanEntry, read_plan, read_stored_plan, read_stored_replaced_runs
from fedsim.analysis.results.update_error import ERROR_RATIO, ERROR_SOURCES, UPDATE_ERROR, divide_by_full_update
from fedsim.analysis.results.variance import (
    FROM_PROBE,
    PROBED_VARIANCE,
    define_for_runs,
    is_estimate,
    scale_by_server_rate,
)
from fedsim.analysis.run_result import SUCCESS_STATUSES
from fedsim.core import ScenarioError
from fedsim.core.wording import count_noun
from fedsim.metrics.catalog import MetricCatalog, read_catalog
from fedsim.metrics.client_scores import SHARED_TEST_SET
from fedsim.metrics.doubts import (
    NOTICE_KINDS,
    PROBE_MARKS,
    UNPLANNED_FAILURES,
    WARM_START,
    get_probed_rule,
    get_subject,
    is_held_out_score,
)
from fedsim.metrics.main_metric import ON_TRAINING, add_planned_score, choose_main_metric, mark_training_score
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import OWN_EXAMPLES, Metric
from fedsim.metrics.missing_tenths import explain_missing_tenth
from fedsim.metrics.registry import get_display_name
from fedsim.metrics.sampling_summary import get_section
from fedsim.metrics.validity import is_global_model_untrained, is_measured
from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.run_folder.discovery import read_replaced_runs
from fedsim.run_folder.migrations.doubts import find_probe_doubt, infer_doubts
from fedsim.scenario.paper_names import (
    PLAIN_AVERAGING,
    TAG_KEYS,
    MethodPart,
    find_built_in_parts,
    format_method_name,
    format_setting,
)
from fedsim.store.database import RunRow, Store
from fedsim.store.plans import find_plan_hashes
from fedsim.store.queries import RunMetricKey, Series, list_metric_names, read_initial_notices, read_metric_curves
from fedsim.store.run_folders import open_indexes, read_records

METHOD = "strategy"
NO_VALUE = "none"
UNRELIABLE = ", unreliable"
_MARKS = re.compile(r"(, (partly )?from the probe)?(, unreliable)?$")
_MODE = re.compile(r"(?!true$|false$|null$)[a-z_]+")
_NAME_AND_SEED = re.compile(r"name: .*\n(?: .*\n)*seed: \d+\n(?=[a-z])")
_SECTION_START = re.compile(r"\n(?=[a-z])")
_IRRELEVANT_SECTIONS = IGNORED_SECTIONS - {"evaluate"}
_IRRELEVANT_KEYS = ("evaluate.batch_size", "memory.tier")

Coordinates = tuple[str, ...]
"""A run's values of some keys."""


@lru_cache(maxsize=2_000)  # Thousands of runs then share their pairs.
def _keep_if_relevant(setting: tuple[str, str]) -> tuple[str, str] | None:
    key, _ = setting
    return None if key.partition(".")[0] in _IRRELEVANT_SECTIONS or key in _IRRELEVANT_KEYS else setting


def _select_relevant(settings: Mapping[str, str]) -> frozenset[tuple[str, str]]:
    pairs = filter(None, map(_keep_if_relevant, settings.items()))
    return frozenset(pair for pair in pairs if not can_omit(pair[0], settings))


_format_setting = lru_cache(maxsize=2_000)(format_setting)


def _parse_settings(scenario: str) -> tuple[dict[str, str], frozenset[tuple[str, str]]]:
    """Return a scenario's values by key, and the relevant ones."""
    sections = _SECTION_START.split(scenario.removesuffix("\n")) if len(scenario) <= MAX_CACHED_LENGTH else []
    if len(sections) > 1:
        values, relevant = zip(*[_parse_shared_settings(f"{section}\n") for section in sections], strict=True)
        if all(values):
            return reduce(ior, values, {}), frozenset().union(*relevant)
    flat = flatten_yaml(scenario)
    settings = dict(zip(flat, map(_format_setting, flat.values()), strict=True))
    return settings, _select_relevant(settings)


_parse_shared_settings = lru_cache(maxsize=1_000)(_parse_settings)


@dataclass(frozen=True, eq=False)
class RecordedRun:
    """A stored run, with its place in the comparison that planned it, if any."""

    row: RunRow
    entry: PlanEntry | None = None
    position: int = 0
    is_replaced: bool = False
    """Whether its study no longer counts it, although its settings may be those of a run that counts."""

    @property
    def seed(self) -> int:
        """The run's seed."""
        return self.row.seed if self.entry is None else self.entry.seed

    @property
    def succeeded(self) -> bool:
        """Whether the run finished without diverging."""
        return self.row.status in SUCCESS_STATUSES

    def get_summary_section(self, key: str) -> Mapping[str, Any]:
        """Return a mapping in the run's summary. Summaries that were sent to a service can have any form."""
        section = self.row.summary.get(key) if isinstance(self.row.summary, Mapping) else None
        return section if isinstance(section, Mapping) else {}

    @property
    def client_evaluation(self) -> Mapping[str, Any]:
        """How the run evaluated single clients."""
        return self.get_summary_section("judged")

    @property
    def reference(self) -> str | None:
        """`centralized` or `local` if the run is that reference."""
        if self.get_value("pooled") == "reference":
            return "centralized"
        return "local" if self.get_value("personal.reference") == "true" else None

    def lacks_own_models(self, metric: str) -> bool:
        """Return whether a metric scores held-out clients, which under local training never get a model."""
        if not (metric.startswith("personal_") and metric.endswith("_held_out")):
            return False
        return self.get_value("personal.method") == "local" and self.get_value("evaluate.personal_epochs") is None

    def choose_metric(self, metric: str, *, any_data: bool = False) -> str | None:
        """Return the recorded metric that represents `metric`, or None if the run has no meaningful value of it.

        Without personal models, each client uses the global model. If that model is partly untrained, the clients' own
        models stand in for it on the shared test set. A view that marks stand-ins passes `any_data`, to get those on
        the clients' own test data too.
        """
        if self.lacks_own_models(metric):
            return None
        is_valid = is_measured(metric, self.row.summary)
        if is_valid and not is_global_model_untrained(self.row.summary):
            final = self.get_summary_section("final")
            shared = get_global_model_metric(metric)
            return shared if metric not in final and shared in final else metric
        data = self.client_evaluation.get("on")
        if is_valid:
            is_stand_in = data == SHARED_TEST_SET and metric.startswith("personal_")
            return None if is_stand_in and not any_data else metric
        if not self.client_evaluation:
            return None
        if metric.startswith("test_") and (data == SHARED_TEST_SET or (any_data and "training" not in str(data))):
            return f"personal_{metric.removeprefix('test_')}_mean"
        if metric.startswith("client_") and any_data:
            return f"personal_{metric.removeprefix('client_')}"
        return None

    def describe_stand_in(self, metric: str) -> str:
        """Return the data on which the clients' own models are evaluated, if they stand in for the global model."""
        if is_measured(metric, self.row.summary) or self.choose_metric(metric, any_data=True) is None:
            return ""
        return str(self.client_evaluation.get("on"))

    @cached_property
    def _parsed(self) -> tuple[dict[str, str], frozenset[tuple[str, str]]]:
        # Without their first two keys, the seeds of an experiment have the same text.
        head = _NAME_AND_SEED.match(self.row.scenario)
        text = self.row.scenario[head.end() if head else 0 :]
        settings, relevant = _parse_settings(text) if len(text) > MAX_CACHED_LENGTH else _parse_shared_settings(text)
        own = {}
        if not settings and self.row.strategy:
            own = {"strategy.name": self.row.strategy, "run_name": self.row.name}
        with suppress(TypeError, KeyError, AttributeError):
            for file in self.row.summary.get("inputs", ()):
                key = f"{file['key']}.sha256"
                own[key] = own.get(key, settings.get(key, "")) + file["sha256"][:8]
        if not own:
            return settings, relevant
        return settings | own, relevant.union(filter(None, map(_keep_if_relevant, own.items())))

    @cached_property
    def settings(self) -> dict[str, str]:
        """The scenario's values as text by dotted key, and the hashes of the input files."""
        own = {"name": self.row.name, "seed": str(self.seed)}
        return {**own, **self._parsed[0], **own}

    @cached_property
    def rates(self) -> tuple[str, ...]:
        """The client's and the server's learning rate as text, or nothing if they are unknown."""
        known = self._parsed[0]
        if "client.lr" not in known:
            return ()
        rates = (known["client.lr"], known.get("strategy.server_lr", "1"))
        return tuple(f"{float(rate):g}" if re.fullmatch(r"\d+\.?\d*(e-?\d+)?", rate) else rate for rate in rates)

    @property
    def signature(self) -> frozenset[tuple[str, str]]:
        """The settings that repeats of one experiment share."""
        return self._parsed[1]

    @cached_property
    def method_parts(self) -> Mapping[str, MethodPart]:
        """The components that give the method its name, by the key of their section."""
        with suppress(TypeError, KeyError, AttributeError):
            recorded = {
                key: MethodPart(name=str(part["name"]), options={k: str(v) for k, v in part["options"].items()})
                for key, part in self.get_summary_section("method").items()
            }
            if recorded:
                return recorded
        return find_built_in_parts(self.settings)

    @cached_property
    def doubts(self) -> Mapping[str, str]:
        """The doubts about a run that has ended, by subject; see `fedsim.metrics.doubts`."""
        doubts = infer_doubts(self.row.summary, self.signature)
        for subject in NOTICE_KINDS:
            if reason := self.get_summary_section(subject).get("unreliable"):
                doubts[subject] = str(reason)
        return doubts

    def doubt_probe(self, tag: str) -> str | None:
        """Return the doubt about the probe's bias and variance of a rule."""
        if "probe.every" not in self._parsed[0] and not self.get_summary_section(PROBE_MARKS):
            return None
        if self.doubts.get(SAMPLING_VARIANCE) == UNPLANNED_FAILURES:
            return UNPLANNED_FAILURES
        return find_probe_doubt(self.row.summary, self.signature, tag)

    def name_method(self, shown: Collection[str] = ()) -> str:
        """Return the method's name, without the options that the keys in `shown` display elsewhere."""
        if self.entry is not None and self.entry.name != format_method_name(self.method_parts):
            return self.entry.name
        # Comparisons of earlier releases have no plan, but their runs are named "scenario: variant".
        variant = self.row.name.partition(": ")[2]
        tags = (self.row.strategy, self.settings.get("personal.method"))
        if self.entry is None and variant and "=" not in variant and variant not in tags:
            return variant
        return format_method_name(self.method_parts, without=shown)

    @property
    def title(self) -> str:
        """The run's name, in which a comparison's method has its name instead of its label."""
        return f"{self.row.name.partition(': ')[0]}: {self.entry.name}" if self.entry else self.row.name

    def get_value(self, key: str, shown: Collection[str] = ()) -> str | None:
        """Return the run's value of a key, or None. A section, such as `model`, has the value that selects it."""
        if key == METHOD:
            return self.name_method(shown)
        if self.entry is not None and key in self.entry.setting:
            return self.entry.setting[key]
        for name in (key, *(f"{key}.{tag}" for tag in TAG_KEYS)):
            if name in self.settings:
                return None if self.settings[name] == "null" else self.settings[name]
        if f"{key}.0" in self.settings:
            return f"[{', '.join(value for name, value in self.settings.items() if name.startswith(f'{key}.'))}]"
        return None


def get_global_model_metric(metric: str) -> str:
    """Return the name of the global model's metric that corresponds to a metric of the personalized models.

    A comparison uses it for runs that have no personalized models.

    >>> get_global_model_metric("personal_accuracy_mean"), get_global_model_metric("test_loss")
    ('client_accuracy_mean', 'test_loss')
    """
    return f"client_{metric.removeprefix('personal_')}" if metric.startswith("personal_") else metric


def note_training_examples(metric: str, runs: Iterable[RecordedRun]) -> str:
    """Return a suffix for the title of a per-client metric if a run measured it on training examples, or else ""."""
    return mark_training_score(metric, (run.row.summary for run in runs))


def list_differing_keys(runs: Iterable[RecordedRun]) -> list[str]:
    """Return the keys in which runs differ: axes of `across:`, then keys that select a section, then others."""
    started = [run for run in runs if run.row.scenario or run.row.strategy]
    signatures = {run.signature for run in started}
    if len(signatures) < 2:
        return []
    pairs = frozenset.union(*signatures) - frozenset.intersection(*signatures)
    axes = [axis for axis in list_axes(started) if len({run.get_value(axis) for run in started}) > 1]
    # Within a section, a number often follows from a mode, as `data.gap` does from `data.split_by`.
    modes = {key for key, value in pairs if _MODE.fullmatch(value) and not key.endswith(".sha256")}
    keys = {key for key, _ in pairs} - {*axes}

    def rank(key: str) -> tuple[bool, str, bool, str]:
        return key.rpartition(".")[2] not in TAG_KEYS, key.partition(".")[0], key not in modes, key

    return [*axes, *sorted(keys, key=rank)]


def list_axes(runs: Iterable[RecordedRun]) -> list[str]:
    """Return the axes of `across:` in the comparisons that these runs belong to."""
    return list(dict.fromkeys(axis for run in runs if run.entry and run.entry.is_current for axis in run.entry.setting))


def pick_run_per_seed(runs: Iterable[RecordedRun]) -> dict[int, RecordedRun]:
    """Return the latest successful run of each seed, or its latest run if none succeeded."""
    ordered = sorted(runs, key=lambda run: (run.succeeded, bool(run.entry and run.entry.is_current), run.row.started))
    return dict(sorted({run.seed: run for run in ordered}.items()))


def format_key_value(key: str, value: str) -> str:
    """Format a setting for a heading. A name speaks for itself; a number needs its key.

    >>> format_key_value("data.partition.alpha", "0.1"), format_key_value("data.dataset", "digits")
    ('α = 0.1', 'digits')
    >>> format_key_value("privacy.kind", "none")
    'privacy = none'
    """
    if value == NO_VALUE and key.endswith((".kind", ".name", ".method", ".how")):
        return f"{shorten_key(key.rpartition('.')[0])} = {value}"
    is_name = value[:1].isalpha() and value not in ("true", "false", NO_VALUE)
    return value if is_name or key in (METHOD, "name") else f"{shorten_key(key)} = {value}"


def shorten_key(key: str) -> str:
    """Return the last part of a dotted key, as a Greek letter if it spells one."""
    name = key.rpartition(".")[2]
    return {"alpha": "α", "beta": "β", "gamma": "γ", "rho": "ρ", "proximal_mu": "μ"}.get(name, name)


def sort_naturally(value: str) -> tuple[bool, float, list[Any]]:
    """Return a sort key that puts FedAvg first, and orders numbers by value, also inside a text."""
    try:
        return True, float(value), []
    except ValueError:
        pieces = re.split(r"([0-9]+(?:\.[0-9]+)?)", value.casefold())
        return value != PLAIN_AVERAGING, np.inf, [float(part) if k % 2 else part for k, part in enumerate(pieces)]


class RunSet:
    """Stored runs, which can be filtered and grouped by keys.

    The metrics of a row of `store` come from there. Those of other runs come from their folders; see `open_indexes`.
    `where` keeps the runs that have one of the listed values for each key.
    """

    def __init__(
        self, store: Store | None, rows: Sequence[RunRow], where: Mapping[str, Collection[Any]] | None = None
    ) -> None:
        self.store = store
        self.runs = list(_attach_plan_entries(store, rows))
        for key, values in (where or {}).items():
            self._keep_matching(self.check_key(key, "--where"), {format_setting(value) for value in values})
        self._curves: dict[RunMetricKey, Series] = {}
        self._read_metrics: set[str] = set()
        self._doubts: dict[str, dict[str, str]] = {}
        self._shared_marks: dict[str, list[str]] = {}

    @classmethod
    def from_runs(cls, store: Store | None, runs: Iterable[RecordedRun]) -> RunSet:
        """Collect runs whose settings may be parsed already."""
        collected = cls(store, ())
        collected.runs = list(runs)
        return collected

    def _keep_matching(self, key: str, wanted: set[str]) -> None:
        def spell(run: RecordedRun) -> set[str]:
            value = run.get_value(key) or NO_VALUE
            return {value.casefold(), value.partition(" (")[0].casefold()} if key == METHOD else {value}

        kept: set[RecordedRun] = set()
        for text in sorted(wanted):
            matches = [run for run in self.runs if (text.casefold() if key == METHOD else text) in spell(run)]
            # A method's name comes first, because Centralized, Local and many variants have the strategy fedavg too.
            if key == METHOD and not matches:
                matches = [run for run in self.runs if run.row.strategy == text]
            if not matches:
                known = ", ".join(value for (value,) in self.order([key], self.group_all([key])))
                raise ScenarioError(f"--where: no run has {key}={text}; the values are {known}")
            kept.update(matches)
        self.runs = [run for run in self.runs if run in kept]

    @cached_property
    def keys(self) -> list[str]:
        """The keys that at least one run has."""
        axes = {axis for run in self.runs if run.entry for axis in run.entry.setting}
        return sorted({METHOD, *axes, *(key for run in self.runs for key in run.settings)})

    def has_key(self, key: str) -> bool:
        """Return whether some run has a value for a key."""
        return key in self.keys or any(f"{key}.{last}" in self.keys for last in (*TAG_KEYS, "0"))

    def check_key(self, key: str, option: str) -> str:
        """Return the key, with `method` as another name for `strategy`. Raise ScenarioError if no run has it."""
        if self.has_key(key):
            return key
        if key == "method":
            return METHOD
        known = ", ".join(name for name in self.keys if name.partition(".")[0] not in ("compare", "sweep", "card"))
        raise ScenarioError(
            f"{option}: these runs have no key {key}{did_you_mean(key, self.keys)}\nknown keys: {known}"
        )

    def group_all(self, keys: Sequence[str]) -> dict[Coordinates, list[RecordedRun]]:
        """Group the runs by their values of `keys`, including those that a later call of their study replaced."""
        groups: dict[Coordinates, list[RecordedRun]] = {}
        for run in self.runs:
            values = [run.get_value(key, keys) for key in keys]
            if run.row.scenario or None not in values:  # A run that never started has only the keys of its plan.
                groups.setdefault(tuple(NO_VALUE if value is None else value for value in values), []).append(run)
        return groups

    def group(self, keys: Sequence[str]) -> dict[Coordinates, list[RecordedRun]]:
        """Group the runs by their values of `keys`.

        A study's folder keeps the runs of earlier calls. Such a run is left out if the latest call has filled its group
        with other settings.
        """
        groups = self.group_all(keys)
        for place, runs in groups.items():
            current = [run for run in runs if run.entry and run.entry.is_current and run.row.scenario]
            studies = {Path(run.row.folder).parent for run in current}
            signatures = {run.signature for run in current}
            groups[place] = [
                run
                for run in runs
                if run.signature in signatures
                or (run.entry and run.entry.is_current)
                or Path(run.row.folder).parent not in studies
            ]
        return groups

    def describe_earlier_runs(self, keys: Sequence[str]) -> list[str]:
        """Return notes on the runs of a study's earlier calls that grouping by `keys` leaves out or includes."""
        kept = self.group(keys)
        keys_that_differ = dict[str, None]()
        count = 0
        for place, runs in self.group_all(keys).items():
            if len(runs) > len(kept[place]):
                count += len(runs) - len(kept[place])
                keys_that_differ |= dict.fromkeys(list_differing_keys(runs))
        included = sum(bool(run.entry and not run.entry.is_current) for runs in kept.values() for run in runs)
        notes = []
        if count:
            differences = ", ".join(keys_that_differ)
            notes.append(f"Left out: {count_noun(count, 'run')} of earlier calls, which differ in {differences}.")
        if included:
            notes.append(f"Included: {count_noun(included, 'run')} of earlier calls in the same folder.")
        return notes

    def find_separating_keys(self, shown: Sequence[str]) -> list[str]:
        """Return few further keys, such that runs with equal values of all keys differ only in the seed."""
        keys = list(shown)
        while True:
            differing = (key for runs in self.group(keys).values() for key in list_differing_keys(runs))
            key = next((key for key in differing if key not in keys), None)
            if key is None:
                return keys[len(shown) :]
            keys.append(key)

    def order(self, keys: Sequence[str], groups: Mapping[Coordinates, Sequence[RecordedRun]]) -> list[Coordinates]:
        """Sort groups as their comparison lists them, and otherwise by value."""
        first: dict[tuple[int, str], float] = {}
        for place, runs in groups.items():
            for index, (key, value) in enumerate(zip(keys, place, strict=True)):
                planned = (run.position for run in runs if run.entry and (key == METHOD or key in run.entry.setting))
                first[index, value] = min([first.get((index, value), np.inf), *planned])
        return sorted(groups, key=lambda place: [(first[pair], sort_naturally(pair[1])) for pair in enumerate(place)])

    def name_series(self, shown: Sequence[str] = ()) -> dict[str, str]:
        """Return a short label by run id: the method, and what else sets the run apart, except the keys `shown`."""
        extra = self.find_separating_keys([METHOD, *shown])
        groups = self.group([METHOD, *shown, *extra])
        variants: dict[str, set[Coordinates]] = {}
        for place in groups:
            variants.setdefault(place[0], set()).add(place[1 + len(shown) :])
        labels: dict[Any, str] = {}
        for place, runs in groups.items():
            details = [
                format_key_value(key, value) if key != "run_name" else value
                for index, (key, value) in enumerate(zip(extra, place[1 + len(shown) :], strict=True))
                if value != NO_VALUE and len({other[index] for other in variants[place[0]]}) > 1
            ]
            labels |= dict.fromkeys((run.row.run for run in runs), ", ".join([place[0], *details]))
        return labels

    def group_repeats(self) -> list[list[RecordedRun]]:
        """Group the runs that differ only in the seed, in the order of the runs."""
        groups: dict[Any, list[RecordedRun]] = {}
        # A run has the hashes of its inputs only when it ends. Until then, it joins the runs with its settings.
        finished = {}
        if not all(run.row.summary for run in self.runs):
            for signature in dict.fromkeys(run.signature for run in self.runs if run.row.summary):
                finished[frozenset(pair for pair in signature if not pair[0].endswith(".sha256"))] = signature
        for run in self.runs:
            signature = run.signature if run.row.summary else finished.get(run.signature, run.signature)
            # A long scenario is only partly parsed, so its text must agree too.
            texts = []
            if len(run.row.scenario) > MAX_CACHED_LENGTH:
                sections = SECTION_PATTERN.findall(run.row.scenario)
                texts = [text for text in sections if text.partition(":")[0] not in IGNORED_SECTIONS]
            groups.setdefault((signature, run.is_replaced, *texts), []).append(run)
        return list(groups.values())

    def choose_styles(self, labels: Iterable[str]) -> dict[str, int]:
        """Return a curve style for each label. A method keeps the color that its study gave it.

        Its settings, such as "FedAvg, α = 0.1", differ in their dashes.
        """
        labels = list(labels)
        planned: dict[str, int] = {}
        for name, style in {run.entry.name: run.entry.style for run in self.runs if run.entry}.items():
            own = [name] if name in labels else [label for label in labels if label.startswith(f"{name}, ")]
            planned |= {label: style + NUM_COLORS * k for k, label in enumerate(sorted(own, key=sort_naturally))}
        uses = Counter(planned.values())  # Two studies may have given one style to different methods.
        return assign_styles(labels, {label: style for label, style in planned.items() if uses[style] == 1})

    def open_databases(self) -> Iterator[tuple[Store | None, list[RecordedRun]]]:
        """Yield each database with its runs, and None with the runs that are read from their folders."""
        runs = {id(run.row): run for run in self.runs}
        for store, rows in open_indexes(self.store, [run.row for run in self.runs]):
            yield store, [runs[id(row)] for row in rows]

    @cached_property
    def _folder_curves(self) -> dict[RunMetricKey, Series]:
        rows = [run.row for store, runs in self.open_databases() if store is None for run in runs]
        curves = {row.run: row.curves for row in rows if isinstance(row, RecordedRow)}
        curves |= {record.started.run: record.list_curves() for record in read_records(rows)}
        return {
            (run, name): (np.array(rounds, np.int64), np.array(values, np.float64))
            for run, own in curves.items()
            for name, (rounds, values) in own.items()
        }

    def read_curves(self, metrics: Iterable[str]) -> Mapping[RunMetricKey, Series]:
        """Return the (rounds, values) of at least these metrics, by (run id, metric).

        `sampling_variance` is multiplied by the square of the server's rate, so that methods can be compared. For
        the `probed` runs, it is the probe's variance.
        """
        new = {*metrics} - self._read_metrics
        self._read_metrics |= new
        if new:
            for store, runs in self.open_databases():
                if store is not None:
                    self._curves |= read_metric_curves(store, {(run.row.run, name): -1 for run in runs for name in new})
                else:
                    self._curves |= {key: curve for key, curve in self._folder_curves.items() if key[1] in new}
        if SAMPLING_VARIANCE in new and is_estimate(self.define(SAMPLING_VARIANCE)):
            for key, row in {(run.row.run, SAMPLING_VARIANCE): run.row for run in self.runs}.items():
                if row.run in self.probed:
                    self._curves[key] = self._curves[row.run, PROBED_VARIANCE]
                if key in self._curves:
                    self._curves[key] = scale_by_server_rate(row, self._curves[key])
        if ERROR_RATIO in new:
            curves = self.read_curves(ERROR_SOURCES)
            for run in self.runs:
                if ratio := divide_by_full_update(*(curves.get((run.row.run, name)) for name in ERROR_SOURCES)):
                    self._curves[run.row.run, ERROR_RATIO] = ratio
        return self._curves

    def list_update_error(self, metrics: Iterable[str] = (SAMPLING_VARIANCE, PROBED_VARIANCE)) -> list[str]:
        """Return the update error's name in a list, if the probe ran and a listed variance is marked or missing."""
        variances = [name for name in metrics if name == SAMPLING_VARIANCE or get_probed_rule(name)]
        if not variances:
            return []
        candidates = [run for run in self.runs if not run.row.scenario or "probe.every" in run.settings]
        if not any(map(self.find_doubts, variances)):
            candidates = [run for run in candidates if self._lacks_estimate(run)]
        has_probed = any((run.row.run, ERROR_RATIO) in self.read_curves([ERROR_RATIO]) for run in candidates)
        return [ERROR_RATIO] if has_probed else []

    def _lacks_estimate(self, run: RecordedRun) -> bool:
        if run.row.summary:
            return "missing" in get_section(run.row.summary)
        return (run.row.run, SAMPLING_VARIANCE) not in self.read_curves([SAMPLING_VARIANCE])

    @cached_property
    def _final_metrics(self) -> set[str]:
        return {name for run in self.runs for name in run.get_summary_section("final")} - {"round"}

    @cached_property
    def metrics(self) -> list[str]:
        """The metrics that at least one run has."""
        names = set(self._final_metrics)
        for store, runs in self.open_databases():
            if store is None:
                names.update(name for _, name in self._folder_curves)
            else:
                names.update(name for run in runs for name in list_metric_names(store, run.row.run))
        return sorted(names)

    def has_metric(self, name: str) -> bool:
        """Return whether some run has a metric."""
        return name in self._final_metrics or name in self.metrics

    def check_metric(self, name: str, option: str) -> str:
        """Return the metric's name. Raise ScenarioError if no run has it."""
        if self.has_metric(name):
            return name
        for run in self.runs:
            if reason := explain_missing_tenth(name, run.client_evaluation, run.get_summary_section("final")):
                raise ScenarioError(f"{option}: there is no {name} for its tenth of all clients, because {reason}")
        known = ", ".join(self.metrics) or "none yet"
        hint = did_you_mean(name, self.metrics)
        raise ScenarioError(f"{option}: these runs have no metric {name}{hint}\nknown metrics: {known}")

    @cached_property
    def main_metric(self) -> str | None:
        """The metric that the runs' study named, or else that of `choose_main_metric`."""
        named = {run.entry.metric for run in self.runs if run.entry and run.entry.is_current}
        if len(named) == 1 and (name := named.pop()) and self.has_metric(name):
            return name
        current = [run for run in self.runs if run.entry is None or run.entry.is_current] or self.runs
        summaries = [add_planned_score(run.row.summary, run.row.scenario) for run in current]
        if main := choose_main_metric(summaries):
            return main
        planned = [summary for summary in summaries if not (isinstance(summary, Mapping) and summary.get("final"))]
        return choose_main_metric(planned, self.metrics)

    def find_main_metric(self, option: str) -> str:
        """Return `main_metric`. Raise ScenarioError if the runs have none."""
        if self.main_metric is not None:
            return self.main_metric
        raise ScenarioError(f"{option}: choose a metric; the runs have {', '.join(self.metrics) or 'none yet'}")

    @cached_property
    def catalog(self) -> MetricCatalog:
        """The metrics as these runs declared them."""
        return read_catalog((run.row.summary for run in self.runs), note_label_unit(self.runs))

    def define(self, metric: str) -> Metric:
        """Return a metric's declaration, also if only the runs know it."""
        if metric == ERROR_RATIO:
            return UPDATE_ERROR
        declaration = self.catalog.define(metric)
        if is_estimate(declaration):
            declaration = define_for_runs(declaration, (run.row for run in self.runs))
        if self.is_variance_at_unequal_rates(metric):
            declaration = replace(declaration, better=None)
        if metric.startswith(("test_", "latest_test_")) and self._are_scored_on_validation_data:
            declaration = replace(declaration, title=re.sub(r"\btest\b", "validation", declaration.display_name))
        if OWN_EXAMPLES in declaration.meaning and self._score_clients_on_test_set:
            declaration = replace(declaration, meaning=declaration.meaning.replace(OWN_EXAMPLES, SHARED_TEST_SET))
        return self.mark_if_unreliable(metric, declaration)

    @cached_property
    def _score_clients_on_test_set(self) -> bool:
        """Whether the clients' models are scored on the whole test set, as under the reference `local`."""
        scored = [run for run in self.runs if run.get_value("evaluate.clients")]
        return bool(scored) and all(run.get_value("evaluate.shared_test") == "true" for run in scored)

    @cached_property
    def _are_scored_on_validation_data(self) -> bool:
        """Whether held-out training data take the place of the test set, as in the trials of tuning."""
        return bool(self.runs) and all(run.get_value("validation") for run in self.runs)

    def is_variance_at_unequal_rates(self, metric: str) -> bool:
        """Return whether a metric is a variance of updates, which grows with the rates, and the methods' differ."""
        is_probed = metric.startswith("probe_variance") and get_probed_rule(metric) is not None
        return (is_probed or is_estimate(self.catalog.define(metric))) and self._do_rates_differ

    @cached_property
    def _do_rates_differ(self) -> bool:
        by_setting: dict[tuple[str, ...], dict[str, set[tuple[str, ...]]]] = {}
        for run in self.runs:
            is_replaced = run.entry is not None and not run.entry.is_current
            if run.rates and not is_replaced:
                setting = tuple(run.entry.setting.values()) if run.entry else ()
                by_setting.setdefault(setting, {}).setdefault(run.name_method(), set()).add(run.rates)
        return any(len({*map(frozenset, methods.values())}) > 1 for methods in by_setting.values())

    def mark_if_unreliable(self, name: str, metric: Metric) -> Metric:
        """Mark a metric's title if the probe stands in, or if a run has a doubt."""
        title = _MARKS.sub("", metric.display_name)
        if is_estimate(metric) and self.probed:
            is_mixed = any(
                "mean" in get_section(run.row.summary) and run.row.run not in self.probed for run in self.runs
            )
            title += ", partly from the probe" if is_mixed else FROM_PROBE
            metric = replace(metric, title=title)
        # Tuning and tables need the direction of a score.
        better = None if get_subject(name) or get_probed_rule(name) else metric.better
        return replace(metric, title=title + UNRELIABLE, better=better) if self.find_doubts(name) else metric

    @cached_property
    def probed(self) -> frozenset[str]:
        """The ids of the runs for which views show the probe's variance in place of a marked estimate."""
        doubts = self._find_recorded_doubts(SAMPLING_VARIANCE)
        probe_doubts = self._find_recorded_doubts(PROBED_VARIANCE)
        marked = (run for run in self.runs if run.row.run in doubts and run.row.run not in probe_doubts)
        # The probe does not know the settings before a branch.
        ids = [run.row.run for run in marked if "probe.every" in run.settings and not run.get_value("branch")]
        return frozenset(run for run in ids if (run, PROBED_VARIANCE) in self.read_curves([PROBED_VARIANCE]))

    def find_doubts(self, metric: str) -> Mapping[str, str]:
        """Return why the values that views show of a metric are unreliable, by the id of each such run."""
        return self._unsettled_doubts if metric == SAMPLING_VARIANCE else self._find_recorded_doubts(metric)

    @cached_property
    def _unsettled_doubts(self) -> Mapping[str, str]:
        doubts = self._find_recorded_doubts(SAMPLING_VARIANCE)
        return {run: reason for run, reason in doubts.items() if run not in self.probed}

    @cached_property
    def _leaks(self) -> Mapping[str, str]:
        reasons = ((run.row.run, run.get_summary_section(WARM_START).get("unreliable")) for run in self.runs)
        return {run: str(reason) for run, reason in reasons if reason}

    def list_marks(self, metric: str, runs: Iterable[RecordedRun]) -> dict[str, str]:
        """Return what a file says about the mean of some runs: why it is `unreliable`, and its `source`."""
        marks = {}
        for run in runs:
            if note_training_examples(metric, [run]):
                marks["scored_on"] = "training examples"
            if reason := self.find_doubts(metric).get(run.row.run):
                marks["unreliable"] = reason
            elif metric == SAMPLING_VARIANCE and run.row.run in self.probed:
                marks["source"] = "probe"
        return marks

    def _find_recorded_doubts(self, metric: str) -> Mapping[str, str]:
        """Return the doubts about a metric as the runs recorded it, also where the probe stands in."""
        if tag := get_probed_rule(metric):
            if metric not in self._doubts:
                self._doubts[metric] = {run.row.run: doubt for run in self.runs if (doubt := run.doubt_probe(tag))}
            return self._doubts[metric]
        subject = get_subject(metric)
        if subject is None:
            if metric not in self._doubts:
                leaks = self._leaks if is_held_out_score(metric) else {}
                self._doubts[metric] = {**find_mixed_definitions(self.runs, metric), **leaks}
            return self._doubts[metric]
        if subject not in self._doubts:
            announced = {}
            if self.store is not None and not all(run.row.summary for run in self.runs):
                announced = read_initial_notices(self.store, NOTICE_KINDS[subject])
            reasons = ((run.row.run, run.doubts.get(subject) or announced.get(run.row.run)) for run in self.runs)
            self._doubts[subject] = {run: reason for run, reason in reasons if reason}
        return self._doubts[subject]

    def get_title(self, metric: str) -> str:
        """Return a metric's name for tables and figures."""
        return get_display_name(metric, self.define(metric))

    def list_caveat_marks(self, metric: str, runs: Iterable[RecordedRun]) -> list[str]:
        """Return the words that qualify a metric of some of the runs."""
        runs = list(runs)
        marks = []
        if (doubts := self.find_doubts(metric)) and any(run.row.run in doubts for run in runs):
            marks.append(UNRELIABLE.removeprefix(", "))
        if note_training_examples(metric, runs):
            marks.append(ON_TRAINING.removeprefix(", "))
        return marks

    def list_shared_marks(self, metric: str) -> list[str]:
        """Return the marks that hold for all runs, so that they belong in a title."""
        if metric not in self._shared_marks:
            marks = self.list_caveat_marks(metric, self.runs)
            for run in (run for run in self.runs if marks and run.row.status != "failed"):
                marks = [mark for mark in self.list_caveat_marks(metric, [run]) if mark in marks]
            self._shared_marks[metric] = marks
        return self._shared_marks[metric]

    def list_own_marks(self, metric: str, runs: Iterable[RecordedRun]) -> list[str]:
        """Return the marks of a row or a curve that `mark_title` leaves out."""
        return [mark for mark in self.list_caveat_marks(metric, runs) if mark not in self.list_shared_marks(metric)]

    def mark_title(self, metric: str, title: str | None = None) -> str:
        """Return a metric's title with only the marks that hold for all runs."""
        title = self.get_title(metric) if title is None else title
        return ", ".join([title.removesuffix(UNRELIABLE), *self.list_shared_marks(metric)])

    def add_curves(self, curves: Mapping[RunMetricKey, Series]) -> None:
        """Add the curves of runs that have no files."""
        self._curves |= curves
        self.metrics = sorted({*self.metrics, *(metric for _, metric in curves)})


def is_fraction(runs: RunSet, metric: str, values: Iterable[float]) -> bool:
    """Return whether a metric can be given in percent. If the runs do not declare it, its values decide."""
    if runs.catalog.is_defined(metric):
        return runs.catalog.define(metric).most == 1
    return not any(abs(value) > 1 for value in values)


def _attach_plan_entries(store: Store | None, rows: Sequence[RunRow]) -> Iterator[RecordedRun]:
    hashes = find_plan_hashes(store, rows) if store else {}
    places: dict[tuple[str, str | None], dict[str, tuple[PlanEntry, int]]] = {}
    replaced: dict[tuple[str, str | None], set[str]] = {}
    count = 0
    for row in rows:
        if isinstance(row, PlannedRow):
            yield RecordedRun(row, row.entry, row.position)
            continue
        study, _, name = row.folder.rpartition(os.sep)
        hash = hashes.get(row.run)
        if row.folder and (study, hash) not in places:
            plan = read_stored_plan(store, hash) if store and hash else read_plan(Path(study))
            places[study, hash] = {folder: (entry, count + k) for k, (folder, entry) in enumerate(plan.items())}
            replaced[study, hash] = (
                read_stored_replaced_runs(store, hash) if store and hash else read_replaced_runs(study)
            )
            count += len(plan)
        entry, position = places.get((study, hash), {}).get(name, (None, 0))
        yield RecordedRun(row, entry, position, row.run in replaced.get((study, hash), ()))
