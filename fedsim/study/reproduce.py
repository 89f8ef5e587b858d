"""Reproduce a paper's experiment: run the comparison in its card, and test each of its claims."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass, replace
from hashlib import sha256
from importlib.resources import files
from pathlib import Path
from time import monotonic
from typing import Any

import numpy as np

from fedsim.analysis.cards.files import read_result, write
from fedsim.analysis.cards.result import CardResult
from fedsim.analysis.comparison import ComparedRun, Comparison, Target
from fedsim.core import Problem, ScenarioError
from fedsim.metrics.registry import HEADLINES
from fedsim.scenario import Scenario, Variant, load, override, quick_form
from fedsim.scenario.card import Card, Published
from fedsim.scenario.check import INVALID, ValidationContext, read
from fedsim.scenario.claim import Claim
from fedsim.scenario.messages import did_you_mean
from fedsim.scenario.raw import Overrides, read_scenario
from fedsim.scenario.tree import MappingNode, SourceLocation, find_nearest_node, find_node, to_plain_value
from fedsim.study.compare import compare
from fedsim.study.seeds import seed_numbers
from fedsim.study.strategies import get_compared_entries
from fedsim.system.portable import count_usable_cores
from fedsim.system.signals import StopSignals


def list_builtin_cards() -> dict[str, Path]:
    """Return the paths of the built-in cards by name."""
    folder = Path(str(files("fedsim.cards")))
    return {path.stem: path for path in sorted(folder.glob("*.yaml"))}


def find_card(word: str) -> Path:
    """Return the path of a card, given the name of a built-in card or a file path."""
    path = Path(word)
    if path.suffix in (".yaml", ".yml") or os.path.isfile(path):
        return path
    known = list_builtin_cards()
    if word not in known:
        raise ScenarioError(
            f"there is no card {word!r}{did_you_mean(word, known)}; `fedsim reproduce --list` lists the cards"
        )
    return known[word]


def read_card(word: str, overrides: Overrides = (), *, quick: bool = False) -> Scenario:
    """Load a card's scenario, or its quick version, and apply overrides. Both versions are validated.

    In a built-in card, relative input paths start at the working directory.

    Raises
    ------
    ScenarioError : the card is invalid, or a claim names an unknown strategy or a round that is not evaluated.
    """
    path = find_card(word)
    try:
        return _read(path, overrides, quick)
    except ScenarioError as error:
        about = read_about(path)[0]
        if about is None or about.files is None:
            raise
        hint = f"; this card asks for files: {' '.join(about.files.split())}"
        problems = [replace(p, message=p.message + hint * p.key.startswith("data")) for p in error.problems]
        raise ScenarioError(problems or str(error)) from error


def _read(path: Path, overrides: Overrides, quick: bool) -> Scenario:
    inside = path.parent in {one.parent for one in list_builtin_cards().values()}
    here: list[str] = [f"folder={json.dumps(os.getcwd())}"] if inside else []
    whole = load(path, [*here, *overrides])
    if whole.card is None:
        text = "is missing; a card needs this section, with title, source, claims, hours and quick"
        raise ScenarioError([Problem(str(path), 1, 1, "card", text)])
    small = override(quick_form(whole), overrides) if overrides else quick_form(whole)
    is_shortened = any(_format_override(option).partition("=")[0].strip() == "rounds" for option in overrides)
    problems = dict.fromkeys([*_check_claims(whole, is_shortened), *_check_claims(small, is_shortened=True)])
    if problems:
        raise ScenarioError(list(problems))
    return small if quick else whole


def read_about(path: Path) -> tuple[Card | None, str]:
    """Return a file's `card:` section, or None if it is invalid, and the name of its dataset.

    Nothing else is read, so the data need not be available.
    """
    tree = read_scenario(path, ()).tree or MappingNode({}, SourceLocation(str(path)))
    node, data = find_node(tree, ("card",)), find_node(tree, ("data", "dataset"))
    found = read(node, Card, ("card",), node.place, ValidationContext()) if isinstance(node, MappingNode) else INVALID
    return (found if isinstance(found, Card) else None), str(to_plain_value(data)) if data is not None else ""


def _check_claims(scenario: Scenario, is_shortened: bool) -> Iterator[Problem]:
    """Yield a problem for each strategy label or round in a paper's claims that the comparison will not produce.

    A run that `--quick` or `--set rounds=...` has shortened may end before a claim's round. That claim is undecided.
    """
    card, entries = _get_card(scenario), get_compared_entries(scenario)

    def locate(key: str, message: str) -> Problem:
        assert scenario.origin is not None, "a card is read from a file"
        location = find_nearest_node(scenario.origin.tree, tuple(key.split("."))).place
        return Problem(location.file, location.line, location.column, key, message)

    references: list[tuple[str, str, object, Claim | Published | None]] = [("card", "baseline", card.baseline, None)]
    for k, claim in enumerate(card.claims):
        references += [(f"card.claims.{k}", key, getattr(claim, key), claim) for key in ("of", claim.side)]
    references += [(f"card.published.{k}", "of", number.of, number) for k, number in enumerate(card.published)]
    for section, key, label, claimed in references:
        if not isinstance(label, str):
            continue
        if label not in entries:
            choices = f"{did_you_mean(label, entries)}; choose from {', '.join(entries)}"
            yield locate(f"{section}.{key}", f"{label!r} is not in this comparison{choices}")
        elif claimed is not None and isinstance(at := claimed.at, int):
            entry = entries[label]
            run = entry.scenario if isinstance(entry, Variant) else scenario
            if at > run.rounds and not is_shortened:
                remedy = "choose an earlier round, or increase `rounds`"
                yield locate(f"{section}.at", f"{label} ends after {run.rounds} rounds, before round {at}; {remedy}")
            elif at < run.rounds and not _is_measured_in_round(run, claimed.metric, at):
                remedy = f"choose a multiple of evaluate.every, which is {run.evaluate.every}, or change that key"
                yield locate(f"{section}.at", f"{claimed.metric} is not evaluated in round {at}; {remedy}")


def _is_measured_in_round(scenario: Scenario, metric: str, round: int) -> bool:
    """Return False if `metric` comes from evaluating the model and the scenario does not evaluate in `round`."""
    is_per_client = metric.startswith(("client_", "personal_", "last_seen_")) and "client_updates" not in metric
    needs_evaluation = metric in HEADLINES or metric.startswith("test_") or is_per_client
    extra_rounds = dict(scenario.stop.worse_than or ()) if scenario.stop is not None else {}
    return not needs_evaluation or round % scenario.evaluate.every == 0 or round in extra_rounds


def _get_card(scenario: Scenario) -> Card:
    assert scenario.card is not None, "read_card rejects a scenario without a card"
    return scenario.card


def reproduce(
    word: str,
    overrides: Overrides = (),
    *,
    quick: bool = False,
    seeds: int | Sequence[int] | None = None,
    out: str | Path | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    signals: StopSignals | None = None,
    tell: Callable[[ComparedRun], None] | None = None,
    say: Callable[[str], None] | None = None,
) -> CardResult:
    """Run a card, and write the verdicts on its claims, its curves and its report.

    After an interruption, the same call continues and reuses the finished runs.

    Parameters
    ----------
    word : the name of a built-in card, or the path of a card file.
    overrides : changes to the card's scenario. The result lists them.
    quick : whether to run the card's reduced version.
    seeds : a number or list of seeds to use instead of the card's.
    out : the output folder. The default is `runs/cards/NAME`.
    overwrite, parallel, signals, tell, say : see `fedsim.study.compare.compare`.

    Raises
    ------
    ScenarioError : the card is invalid, or its data is missing.
    Stopped : the study was interrupted.
    """
    scenario = read_card(word, overrides, quick=quick)
    card, name = _get_card(scenario), find_card(word).stem
    folder = Path(out) if out is not None else Path("runs") / "cards" / (f"{name}-quick" if quick else name)
    chosen = seed_numbers(card.seeds if seeds is None else seeds, scenario.seed)
    before, began = _read_hours_spent(folder), monotonic()
    found = compare(
        scenario,
        seeds=chosen,
        out=folder,
        baseline=card.baseline,
        target=None if card.target is None else Target(card.target.metric, card.target.value),
        last=card.last,
        also=card.metrics,
        overwrite=overwrite,
        parallel=parallel,
        signals=signals,
        tell=tell,
        say=say,
    )
    trained = monotonic() - began if any(not one.outcome.recognised for one in found.entries) else 0.0
    # Include the time of earlier calls if their runs were reused.
    kept = before if any(one.outcome.recognised for one in found.entries) else 0.0
    changed = [*map(_format_override, overrides), *([] if seeds is None else [f"seeds {', '.join(map(str, chosen))}"])]
    result = CardResult(
        name=name,
        card=card,
        found=found,
        quick=quick,
        changed=tuple(changed),
        data=data_hashes(scenario, found),
        hours=kept + trained / 3600,
        cores=min(parallel or 10**6, count_usable_cores()),
    )
    write(result)
    return result


def _format_override(option: str | tuple[str, Any]) -> str:
    return option if isinstance(option, str) else f"{option[0]}={option[1]}"


def _read_hours_spent(folder: Path) -> float:
    """Return the hours already spent on the card in `folder`."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return float(read_result(folder)["hours"]["spent"])
    return 0.0


def data_hashes(scenario: Scenario, found: Comparison) -> dict[str, str]:
    """Return the SHA-256 of the data for each seed, and for each label and seed of variants with their own data."""
    own = {
        label: line.scenario
        for label, line in get_compared_entries(scenario).items()
        if isinstance(line, Variant) and line.scenario.data != scenario.data
    }
    hashes = {}
    for seed in found.seeds:
        hashes[str(seed)] = data_sha256(scenario.data.load(seed, scenario.folder))
        for label, one in own.items():
            hashes[f"{label} {seed}"] = data_sha256(one.data.load(seed, one.folder))
    return hashes


def data_sha256(data: Any) -> str:
    """Return the SHA-256 of all named arrays in a dataset: features, targets and the partition.

    >>> data_sha256([np.zeros(2)]) == data_sha256([np.zeros(2)]) != data_sha256([np.zeros(3)])
    True
    """
    found = sha256()

    def walk(name: str, value: Any) -> None:
        if isinstance(value, np.ndarray):
            found.update(f"{name} {value.dtype.str} {value.shape} ".encode())
            found.update(np.ascontiguousarray(value).tobytes())
        elif is_dataclass(value) and not isinstance(value, type):
            for one in fields(value):
                walk(f"{name}.{one.name}", getattr(value, one.name))
        elif isinstance(value, Mapping):
            for key in sorted(value, key=str):
                walk(f"{name}.{key}", value[key])
        elif isinstance(value, list | tuple):
            for place, item in enumerate(value):
                walk(f"{name}.{place}", item)
        elif isinstance(value, str | int | float | None):
            found.update(f"{name} {value!r} ".encode())

    walk("", data)
    return found.hexdigest()
