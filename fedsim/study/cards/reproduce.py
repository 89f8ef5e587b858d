"""Reproduce a paper's experiment from a card, which is a scenario file that also lists the paper's claims."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from time import monotonic
from typing import Any

from fedsim.analysis.cards.files import read_card_json, write_paper_reproduction_files
from fedsim.analysis.cards.records import compact_records, find_card_records
from fedsim.analysis.cards.result import PaperReproductionResult
from fedsim.analysis.comparison import Comparison
from fedsim.analysis.comparison_files import REPORT_LIBRARIES
from fedsim.analysis.results.compared import ComparedRun
from fedsim.analysis.results.target import TargetMetricValue
from fedsim.core import Problem, ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.data.traits import read_data_traits
from fedsim.engine.trained.unseen_tests import without_warnings
from fedsim.metrics.doubts import is_held_out_score
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.scenario import Scenario, Variant, apply_quick_overrides, load, override
from fedsim.scenario.card import Card, PublishedResult
from fedsim.scenario.error_messages import did_you_mean
from fedsim.scenario.lost_values import warn_of_lost_values
from fedsim.scenario.paper_claim import Claim
from fedsim.scenario.raw_scenario import Overrides, read_scenario
from fedsim.scenario.tuning import Tuning, estimate_runs
from fedsim.scenario.validation import INVALID, ValidationContext, validate_yaml_node
from fedsim.scenario.yaml_tree import (
    MappingNode,
    SourceLocation,
    find_yaml_node_at_path,
    find_yaml_node_or_ancestor,
    yaml_node_to_python_value,
)
from fedsim.study.cards.added_methods import (
    add_methods,
    check_method_runs,
    mark_oracles,
    scale_server_rates,
)
from fedsim.study.cards.journal import CardJournal, Part, find_recorded_search
from fedsim.study.cards.provenance import DataHashes
from fedsim.study.cards.recorded_runs import keep_recorded_runs, note_earlier_tuning
from fedsim.study.checks import check_study
from fedsim.study.comparison.compare import (
    ComparisonPlan,
    list_settings,
    plan_comparison,
    run_comparison,
    write_results,
)
from fedsim.study.comparison.seeds import resolve_seeds
from fedsim.study.comparison.strategy_lists import get_compared_methods_by_label
from fedsim.study.execution.run_execution import open_study_folder
from fedsim.study.execution.runner import StudyRunner
from fedsim.study.tuning.tuning_options import (
    HyperparameterTuningOptions,
    combine_grids,
    qualify_key,
    request_from_section,
)
from fedsim.system.process_resources import count_usable_cores
from fedsim.system.signals import StopSignals, get_stop_signals

LOCAL_CIFAR = "data/cifar-10-batches-bin"
"""The built-in cards use a copy of CIFAR-10 at this place in the working folder, if there is one."""


def list_builtin_cards() -> dict[str, Path]:
    """Return the paths of the paper reproductions (cards) that come with fedsim, by name."""
    folder = Path(str(files("fedsim.cards")))
    return {path.stem: path for path in sorted(folder.glob("*.yaml"))}


def find_paper_reproduction_card(name_or_path: str) -> Path:
    """Return the file of a paper reproduction (card), given a built-in card's name or a file path."""
    path = Path(name_or_path)
    if path.suffix in (".yaml", ".yml") or os.path.isfile(path):
        return path
    known = list_builtin_cards()
    if name_or_path not in known:
        hint = did_you_mean(name_or_path, known)
        raise ScenarioError(f"there is no card {name_or_path!r}{hint}; `fedsim reproduce --list` lists the cards")
    return known[name_or_path]


def load_paper_reproduction_card(name_or_path: str, overrides: Overrides = (), *, quick: bool = False) -> Scenario:
    """Load the scenario that reproduces a paper's experiment (a card), and apply overrides.

    A card has a full version and a short version, and `quick` selects the short one. Both versions are always
    validated. A card that comes with fedsim looks for its data files relative to the working directory.

    Raises
    ------
    ScenarioError : the card is invalid, or a claim names an unknown strategy or a round that is not evaluated.
    """
    path = find_paper_reproduction_card(name_or_path)
    try:
        return _load_validated_card(path, overrides, quick)
    except ScenarioError as error:
        card = read_card_section(path)[0]
        if card is None or card.files is None:
            raise
        hint = f"; this card needs data files that you provide: {' '.join(card.files.split())}"
        problems = [
            replace(p, message=p.message + hint * p.key.startswith(("data", "participation.file")))
            for p in error.problems
        ]
        raise ScenarioError(problems or str(error)) from error


def _load_validated_card(path: Path, overrides: Overrides, quick: bool) -> Scenario:
    is_builtin = path.parent in {builtin.parent for builtin in list_builtin_cards().values()}
    folder_override: list[str] = [f"folder={json.dumps(os.getcwd())}"] if is_builtin else []
    if is_builtin and os.path.isdir(LOCAL_CIFAR) and read_card_section(path)[1] == "cifar10":
        folder_override.append(f"data.path={LOCAL_CIFAR}")
    full = load(path, [*folder_override, *overrides])
    if full.card is None:
        text = "is missing; a card needs this section, with title, source, claims, hours and quick"
        raise ScenarioError([Problem(str(path), 1, 1, "card", text)])
    short = _shorten(full, overrides)
    is_shortened = "rounds" in _list_keys(overrides)
    problems = dict.fromkeys(
        [*_find_invalid_claim_references(full, is_shortened), *_find_invalid_claim_references(short, is_shortened=True)]
    )
    if problems:
        raise ScenarioError(list(problems))
    return short if quick else full


def _shorten(full: Scenario, overrides: Overrides) -> Scenario:
    """Apply `card.quick`, except to the sections that the user has switched off. Overrides win over it."""
    quick = _get_scenario_card(full).quick
    removed = {key for key in _list_keys(overrides) if getattr(full, key, True) is None} - {"compare"}
    kept = [(key, value) for key, value in quick.items() if key.partition(".")[0] not in removed]
    short = apply_quick_overrides(full) if len(kept) == len(quick) else override(full, kept)
    return override(short, overrides) if overrides else short


def read_card_section(path: Path) -> tuple[Card | None, str]:
    """Read the `card:` section and the dataset's name from a scenario file that reproduces a paper's experiment.

    The section describes the paper and its claims, and is returned as None if it is invalid. The dataset itself is not
    loaded, so it need not be available.
    """
    tree = read_scenario(path, ()).tree or MappingNode({}, SourceLocation(str(path)))
    node = find_yaml_node_at_path(tree, ("card",))
    data = find_yaml_node_at_path(tree, ("data", "dataset"))
    card = (
        validate_yaml_node(node, Card, ("card",), node.location, ValidationContext())
        if isinstance(node, MappingNode)
        else INVALID
    )
    return (card if isinstance(card, Card) else None), str(yaml_node_to_python_value(data)) if data is not None else ""


def _find_invalid_claim_references(scenario: Scenario, is_shortened: bool) -> Iterator[Problem]:
    """Yield an error for each paper claim that refers to a strategy or round that the experiment does not evaluate.

    `is_shortened` means that the user reduced the number of rounds, for example with `--quick`. A claim about a round
    after the end of the run is then not an error. It is later reported as undecided.
    """
    card = _get_scenario_card(scenario)
    entries = get_compared_methods_by_label(scenario)

    def locate(key: str, message: str) -> Problem:
        assert scenario.origin is not None, "a card is read from a file"
        location = find_yaml_node_or_ancestor(scenario.origin.tree, tuple(key.split("."))).location
        return Problem(location.file, location.line, location.column, key, message)

    references: list[tuple[str, str, object, Claim | PublishedResult | None]] = [
        ("card", "baseline", card.baseline, None)
    ]
    for k, claim in enumerate(card.claims):
        references += [(f"card.claims.{k}", key, getattr(claim, key), claim) for key in ("of", claim.comparison_kind)]
    references += [(f"card.published.{k}", "of", number.of, number) for k, number in enumerate(card.published)]
    references += [("card.oracles", str(k), label, None) for k, label in enumerate(card.oracles)]
    settings = [setting.name for setting in list_settings(scenario)]
    for section, key, label, claimed in references:
        if claimed is not None and claimed.setting not in (None, *settings):
            hint = did_you_mean(claimed.setting, settings)
            yield locate(f"{section}.setting", f"{claimed.setting!r} is not a setting under `across`{hint}")
        if not isinstance(label, str):
            continue
        if label not in entries:
            choices = f"{did_you_mean(label, entries)}; choose from {', '.join(entries)}"
            yield locate(f"{section}.{key}", f"{label!r} is not one of the compared strategies{choices}")
        elif claimed is not None and isinstance(at := claimed.at, int):
            entry = entries[label]
            run = entry.scenario if isinstance(entry, Variant) else scenario
            if at > run.rounds and not is_shortened:
                remedy = "choose an earlier round, or increase `rounds`"
                yield locate(f"{section}.at", f"{label} ends after {run.rounds} rounds, before round {at}; {remedy}")
            elif at < run.rounds and not _is_metric_measured_in_round(run, claimed.metric, at):
                remedy = f"choose a multiple of evaluate.every, which is {run.evaluate.every}, or change that key"
                yield locate(f"{section}.at", f"{claimed.metric} is not evaluated in round {at}; {remedy}")


def _is_metric_measured_in_round(scenario: Scenario, metric: str, round: int) -> bool:
    """Return whether a run of the scenario will record a value of `metric` in the given round.

    Metrics such as test accuracy exist only in rounds in which the model is evaluated. Metrics that need no evaluation
    are assumed to exist in every round.
    """
    is_per_client = metric.startswith(("client_", "personal_", "last_seen_")) and "client_updates" not in metric
    needs_evaluation = metric in MAIN_METRICS or metric.startswith(("test_", "latest_")) or is_per_client
    extra_rounds = dict(scenario.stop.worse_than or ()) if scenario.stop is not None else {}
    return not needs_evaluation or round % scenario.evaluate.every == 0 or round in extra_rounds


def _get_scenario_card(scenario: Scenario) -> Card:
    assert scenario.card is not None, "a scenario without a card was rejected when it was loaded"
    return scenario.card


def reproduce(
    name_or_path: str,
    overrides: Overrides = (),
    *,
    quick: bool = False,
    seeds: int | Sequence[int] | None = None,
    out: str | Path | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    signals: StopSignals | None = None,
    on_result: Callable[[ComparedRun], None] | None = None,
    on_progress: Callable[[str], None] | None = None,
    add: Sequence[str] = (),
    tune: Sequence[str] = (),
    only: Sequence[str] = (),
    record: str | Path | None = None,
    baseline: str | None = None,
) -> PaperReproductionResult:
    """Run a paper's experiment from its card file, test the paper's claims, and write the verdicts, plots and report.

    After an interruption, the same call continues and reuses the finished runs.

    Parameters
    ----------
    name_or_path : the name of a built-in card, or the path of a card file.
    overrides : changes to the card's scenario. The result lists them.
    quick : whether to run the card's reduced version.
    seeds : a number or list of seeds to use instead of the card's.
    out : the output folder. The default is `runs/cards/NAME`.
    overwrite, parallel, signals, on_result, on_progress : the execution options, as in `compare`.
    add, tune : methods to add, and the grid of their own options as `KEY=VALUE,...`. The card's entries are then read
        from `results/NAME.jsonl` or `.jsonl.xz` beside the card, where the protocol and the data are the same.
    only : the entries, settings and seeds (`seed=2`) to train, or `tuning` for the trials alone. The others count if
        they have finished before.
    record : a file to which each finished run is added. The runs in it are not trained again. If its name ends
        in `.xz`, it is compressed.
    baseline : the entry that the others are compared with. The default is the card's.

    Raises
    ------
    ScenarioError : the card is invalid, or its data is missing.
    Stopped : the study was interrupted.
    """
    report = on_progress or (lambda _: None)
    signals = signals or get_stop_signals()
    path = find_paper_reproduction_card(name_or_path)
    plain = load_paper_reproduction_card(name_or_path, overrides, quick=quick)
    card = _get_scenario_card(plain)
    warn_of_lost_values(plain, "compare")
    scenario = add_methods(plain, add, report)
    added = [*get_compared_methods_by_label(scenario)][len(get_compared_methods_by_label(plain)) :]
    default_name = f"{path.stem}-quick" if quick else path.stem
    folder = Path("runs", "cards", default_name) if out is None else resolve_path(out)
    file = None if record is None else resolve_path(record)
    shipped = find_card_records(path) if added and not overwrite else None
    search = find_recorded_search(filter(None, [file, shipped]))
    study = plan_card(scenario, seeds, added=added, tune=tune, overrides=overrides, search=search, baseline=baseline)
    if added and is_held_out_score(card.shown_columns[0]):
        # Tables and figures then show the metric of the verdict.
        study = replace(study, metric=card.shown_columns[0])
    runs = study.list_runs()
    check_study(plain, (run.scenario for run in runs))
    added_runs = [run for run in runs if run.entry in added]
    card = mark_oracles(card, added_runs, report)
    journal = CardJournal(replace(card, tune=_get_tuning(scenario)), Part.parse(only, runs), folder, file, report)
    journal.search = next((part.grid.search.name for part in study.parts if part.grid), None)
    # Missing data are reported first. The runs say all else about them.
    with without_warnings():
        journal.data_hashes.compute(scenario, study.seeds[0])
    if shipped is not None:
        journal.read_shipped(shipped)
    runs = study.predict_runs((lambda _: None) if overwrite else journal.look_up, card.last)
    if added and not overwrite:
        journal.explain_quoting([run for run in runs if run.entry not in added])
    if not overwrite:
        journal.explain_unused_records(runs)
    cores = min(parallel or 10**6, count_usable_cores())
    measured_s = {}
    for entry, run in {run.entry: run for run in added_runs}.items():
        if (seconds := check_method_runs(run, signals)) is not None:
            measured_s[entry] = seconds
    journal.announce(runs, _estimate_round_s(path, plain, quick), measured_s, cores, overwrite=overwrite)
    earlier_hours = _read_previous_running_hours(folder)
    began = monotonic()
    with open_study_folder(folder, path.stem):
        # A copy from another study has no known commit.
        copies = not added and record is None
        runner = StudyRunner(
            folder, parallel, overwrite, signals, on_progress, copies, preload=REPORT_LIBRARIES, journal=journal
        )
        with journal.progress.reporting():
            comparisons = run_comparison(study, runner, card.last, card.metrics, on_result)
        if file is not None:
            compact_records(file)
        keep_recorded_runs(folder, journal.recalled if added else ())
        if card.tuned_in is not None:
            names = {name for part in study.parts for label, name in part.names.items() if label not in added}
            note_earlier_tuning(folder, card.tuned_in, names)
        simultaneous = card.intervals == "simultaneous"
        comparisons = {setting: replace(one, simultaneous=simultaneous) for setting, one in comparisons.items()}
        outcomes = [entry.outcome for comparison in comparisons.values() for entry in comparison.entries]
        # The files of `fedsim compare` need the folder of every run.
        if all(outcome.curves is None for outcome in outcomes):
            write_results(scenario, folder, comparisons)
        hours = 0.0 if all(outcome.was_reused for outcome in outcomes) else (monotonic() - began) / 3600
        if any(outcome.was_reused for outcome in outcomes):
            hours += earlier_hours
        # Only the records know of parts that were interrupted, or that ran in another folder.
        hours = max(hours, journal.sum_seconds() / 3600 / cores)
        changed = [*map(_format_scenario_override, overrides)]
        changed += [] if seeds is None else [f"seeds {', '.join(map(str, study.seeds))}"]
        if baseline is not None:
            changed.append(f"baseline {baseline}")
        result = PaperReproductionResult(
            name=path.stem,
            card=card,
            comparison=next(iter(comparisons.values())),
            quick=quick,
            overrides=tuple(changed),
            data_hashes=_hash_data_by_setting(study, comparisons, journal.data_hashes),
            hours=hours,
            cores=cores,
            settings={part.setting.name: comparisons[part.setting.label] for part in study.parts},
            records=tuple(sorted(journal.used.values(), key=lambda run: (run.setting, run.entry, run.seed, run.key))),
            added=tuple(added),
        )
        write_paper_reproduction_files(result)
    return result


def plan_card(
    scenario: Scenario,
    seeds: int | Sequence[int] | None = None,
    *,
    added: Sequence[str] = (),
    tune: Sequence[str] = (),
    overrides: Overrides = (),
    search: str | None = None,
    baseline: str | None = None,
) -> ComparisonPlan:
    """Return the comparison that a card runs. The entries in `added` try the grid in `tune`.

    `search` is that of the card's records, with which it continues unless it names another.
    """
    request = _plan_tuning(scenario, added, tune, _list_keys(overrides))
    card = _get_scenario_card(scenario)
    return plan_comparison(
        scenario,
        resolve_seeds((scenario.seeds or card.seeds) if seeds is None else seeds, scenario.seed),
        baseline or card.baseline,
        None if card.target is None else TargetMetricValue(card.target.metric, card.target.value),
        request and replace(request, search=request.search or search),
        loads_data=True,
        keeps_client_splits=card.shown_columns[0].startswith(("test_", "latest_test_")),
    )


def _plan_tuning(
    scenario: Scenario, added: Sequence[str], tune: Sequence[str], fixed: set[str]
) -> HyperparameterTuningOptions | None:
    """Return the grid of each entry. A key that `--set` has `fixed` keeps its value."""
    own = HyperparameterTuningOptions.from_options(tune)
    if own is not None and not added:
        raise ScenarioError("--tune: gives the grid of an added method; pass --add too, or set `tune`")

    section = _get_tuning(scenario) or Tuning()
    request = request_from_section(scenario, section, "tune" if scenario.tune else "card.tune", fixed)
    grids = dict(request.axes_by_label)
    for label in added:
        default = scale_server_rates(request.axes, scenario, label)
        grids[label] = default if own is None else combine_grids(own.axes, default, request.budget, "--tune")
    request = replace(request, axes_by_label=grids)
    if own is not None:
        named = dict.fromkeys(added, tuple(map(qualify_key, own.axes)))
        request = replace(request, locations={}, named_keys={**request.named_keys, **named})
    return request if request.all_axes else None


def _get_tuning(scenario: Scenario) -> Tuning | None:
    return scenario.tune or _get_scenario_card(scenario).tune


def _estimate_round_s(path: Path, changed: Scenario, quick: bool) -> float:
    """Return the seconds of an average round on one core, from the hours that the unchanged card states."""
    scenario = changed
    with suppress(ScenarioError):
        # The card may load only with the user's path.
        data_path = read_data_traits(changed.data).path
        location = [("data.path", data_path)] if data_path else []
        scenario = _load_validated_card(path, location, quick)
    card = _get_scenario_card(scenario)
    rounds = 0
    for setting in list_settings(scenario):
        for entry in get_compared_methods_by_label(setting.scenario).values():
            length = (entry if isinstance(entry, Variant) else setting).scenario.rounds
            rounds += card.seeds * length
            if (tuning := _get_tuning(scenario)) is not None:
                trials = estimate_runs(tuning)
                rounds += trials * tuning.trials.get("rounds", length)
    return 2 * 3600 * (card.hours.quick if quick else card.hours.full) / rounds


def _hash_data_by_setting(
    study: ComparisonPlan, comparisons: Mapping[str, Comparison], known: DataHashes
) -> dict[str, str]:
    hashes: dict[str, str] = {}
    for setting in (part.setting for part in study.parts):
        prefix = "" if setting.scenario.data == study.scenario.data else f"{setting.name} "
        by_seed = hash_data_by_seed(setting.scenario, comparisons[setting.label], known)
        hashes |= {prefix + key: value for key, value in by_seed.items()}
    return hashes


def _list_keys(overrides: Overrides) -> set[str]:
    return {_format_scenario_override(option).partition("=")[0].strip() for option in overrides}


def _format_scenario_override(option: str | tuple[str, Any]) -> str:
    return option if isinstance(option, str) else f"{option[0]}={option[1]}"


def _read_previous_running_hours(folder: Path) -> float:
    """Return the running time in hours that an earlier `fedsim reproduce` recorded in `folder`, or 0."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return float(read_card_json(folder)["hours"]["spent"])
    return 0.0


def hash_data_by_seed(scenario: Scenario, comparison: Comparison, known: DataHashes | None = None) -> dict[str, str]:
    """Return the SHA-256 hash of an experiment's dataset for each seed.

    The keys of the result are the seeds. A compared method that uses a different dataset gets its own hashes. Their
    keys join the method's label and the seed, as in "fedavg 3".
    """
    with_own_data = {
        label: entry.scenario
        for label, entry in get_compared_methods_by_label(scenario).items()
        if isinstance(entry, Variant) and entry.scenario.data != scenario.data
    }
    known = known or DataHashes()
    hashes = {}
    for seed in comparison.seeds:
        hashes[str(seed)] = known.compute(scenario, seed)
        for label, variant in with_own_data.items():
            hashes[f"{label} {seed}"] = known.compute(variant, seed)
    return hashes
