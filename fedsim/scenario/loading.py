"""From a file, its base, `--set` options and sweep values to one validated scenario, or to every problem at once."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from itertools import product
from math import prod
from typing import Any

from fedsim.core import Problem, ScenarioError
from fedsim.core.config.accepted import is_accepted
from fedsim.metrics.registry import no_goal
from fedsim.plugins.reference import OBJECT, SAMPLED, Hashing, Object, ObjectText, of_object
from fedsim.scenario.check import INVALID, Findings, read_keys
from fedsim.scenario.checks import searches, variants
from fedsim.scenario.checks.consistency import cross_problems
from fedsim.scenario.messages import did_you_mean, printable, show
from fedsim.scenario.raw import Overrides, Raw, laid_over, problem_at, read_mapping, read_scenario, reread, starts_at
from fedsim.scenario.scenario import OF_A_STUDY, Origin, Scenario, Variant
from fedsim.scenario.sections import Processes, Ray, requested_device
from fedsim.scenario.tree import Entry, Items, Keys, Node, Place, Scalar, exactly, nearest, spelled_out, unfolded
from fedsim.scenario.types import homes, keys_of

MAX_RUNS = 10_000
MAX_KEY = 200


def load(path: str | os.PathLike[str], overrides: Overrides = ()) -> Scenario:
    """Return the scenario in a YAML file, with overrides applied: `a.b=c` as text, or (dotted key, value).

    Raises
    ------
    ScenarioError : with every problem of the file, its base and the overrides.
    """
    return _finish(_with_objects(read_scenario(path, overrides)))


def from_dict(mapping: Mapping[str, Any], overrides: Overrides = (), *, folder: str | None = None) -> Scenario:
    """Return the scenario in a plain mapping (numpy numbers, tuples and paths are understood); see `load`.

    Relative input paths start at `folder`, the working folder by default.
    """
    return _finish(_with_objects(read_mapping(mapping, overrides, folder)))


def override(scenario: Scenario, overrides: Overrides) -> Scenario:
    """Return a scenario with overrides applied to what it was read from, so that defaults follow them."""
    return _finish(_reread(scenario, overrides))


def quick_form(scenario: Scenario) -> Scenario:
    """Return the quick form of a card: what `card.quick` holds, laid over what the scenario was read from.

    Raises
    ------
    ScenarioError : with every problem of the quick form, at its place in the file.
    """
    assert scenario.origin is not None, "a card is read from something"
    origin = scenario.origin
    raw, written = Raw(origin.file, origin.folder, origin.tree), exactly(origin.tree, ("card", "quick"))
    if scenario.card is None or not isinstance(written, Keys):
        return scenario if scenario.card is None else override(scenario, list(scenario.card.quick.items()))
    return _finish(laid_over(raw, [(key, entry.node) for key, entry in written.entries.items()]))


def expand(source: str | os.PathLike[str] | Mapping[str, Any] | Scenario, overrides: Overrides = ()) -> list[Scenario]:
    """Return one scenario for each combination of the `sweep:` values, the last key varying fastest.

    A scenario without a sweep gives a list of one. Every run is validated; they carry no sweep themselves.
    """
    if isinstance(source, Scenario):
        raw = _reread(source, overrides)
    elif isinstance(source, Mapping):
        raw = read_mapping(source, overrides, None)
    else:
        raw = read_scenario(source, overrides)
    whole = _finish(raw)
    sweep = None if raw.tree is None else raw.tree.entries.get("sweep")
    if raw.tree is None or whole.sweep is None or sweep is None or not isinstance(sweep.node, Keys):
        return [whole]
    count = prod(len(values) for values in whole.sweep.values())
    if count > MAX_RUNS:
        raise ScenarioError([problem_at(sweep.key, "sweep", f"makes {count:,} runs; at most {MAX_RUNS:,} are allowed")])
    single = replace(raw, tree=Keys({k: e for k, e in raw.tree.entries.items() if k != "sweep"}, raw.tree.place))
    axes = {key: entry.node.items for key, entry in sweep.node.entries.items() if isinstance(entry.node, Items)}
    runs: list[Scenario] = []
    problems: dict[Problem, None] = {}
    for values in product(*axes.values()):
        try:
            runs.append(_finish(laid_over(single, [(key, value) for key, value in zip(axes, values, strict=True)])))
        except ScenarioError as error:
            problems.update(dict.fromkeys(error.problems))
    problems |= {} if problems else dict.fromkeys(_twice(runs, axes, whole.sweep))
    if problems:
        raise ScenarioError(list(problems))
    return runs


def _twice(runs: Sequence[Scenario], axes: Mapping[str, Any], sweep: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield a problem for each whole section on an axis that says what one before it says in other words."""
    apart = len(runs)
    for key, items in axes.items():
        apart //= len(items)  # the last key varies fastest: along this one, runs are so many places apart
        if any(isinstance(value, Mapping) for value in sweep[key]):
            along = runs[: apart * len(items) : apart]
            for place, run in enumerate(along):
                if run in along[:place]:
                    text = f"{show(sweep[key][place])} is there twice, in other words; each value is run once"
                    yield problem_at(items[place].place, f"sweep.{key}.{place}", text)


def _reread(scenario: Scenario, overrides: Overrides) -> Raw:
    """Return what a scenario was read from; a scenario that was changed since, or made by hand, is written out."""
    if scenario.origin is not None and _finish(reread(scenario.origin, ())) == scenario:
        return reread(scenario.origin, overrides)
    return read_mapping({key: getattr(scenario, key) for key in keys_of(Scenario)}, overrides, scenario.folder)


def _finish(raw: Raw) -> Scenario:
    """Validate a tree: structure, each section's own problems, then what sections say about each other."""
    if raw.tree is None:
        raise ScenarioError(_in_order(raw.problems, raw.file))
    report = Findings(list(raw.problems), homes(Scenario), starts_at(raw.tree, raw.folder))
    whole = raw.tree
    if {"compare", "sweep"} & whole.entries.keys():  # whose values are laid over the others
        whole = spelled_out(whole, Scenario, report.folder)
    known = keys_of(Scenario)
    top = whole.place if whole.place.file else Place(raw.file)
    tree: Keys = whole
    written: tuple[variants.Written, ...] = ()
    if "compare" in whole.entries:
        tree, written, report.places = variants.taken_out(whole, known, report)
    tree, search = searches.taken_out(tree, report) if "sweep" in tree.entries else (tree, None)
    values, _ = read_keys(tree, known, (), top, report, complete=raw.complete)
    sound = {key: value for key, value in values.items() if value is not INVALID}
    if raw.complete:
        for name, spec in known.items():
            if name not in values and not spec.required:
                sound[name] = spec.factory() if spec.factory else spec.default
    sound["folder"] = os.path.normpath(report.folder)
    for path, message in cross_problems(sound):
        if not is_accepted():
            report.add(nearest(tree, path).place, path, message)
    for path, message in _sweep_problems(sound.get("sweep") or {}, search):
        report.add(nearest(whole, path).place, path, message)
    lines: list[Variant] = []
    if all(problem.key.startswith("compare.") for problem in report.problems):  # else all of them would repeat it
        try:
            lines = _variants(replace(raw, problems=()), tree, str(sound["name"]), written)
        except ScenarioError as error:
            report.problems.extend(error.problems)
    problems = _in_order(report.problems, raw.file)
    if problems:
        raise ScenarioError(problems)
    if search is not None:
        _refuse_ends(raw, tree, search)
        sound["sweep"] = None  # its lists are among what is drawn from
    if report.words:
        whole = spelled_out(whole, Scenario, report.folder)
    origin = Origin(file=raw.file, folder=raw.folder, tree=whole, variants=tuple(lines), search=search)
    return _resolved(Scenario(**sound, origin=origin))


def _variants(raw: Raw, tree: Keys, name: str, written: Sequence[variants.Written]) -> list[Variant]:
    """Return the variants under `compare:` as scenarios of their own.

    Raises ScenarioError with every problem of every variant.
    """
    found: list[Variant] = []
    problems: dict[Problem, None] = {}
    for one in written:
        values = [*one.values.items(), ("name", variants.named(name, one))]
        try:
            whole = _finish(laid_over(replace(raw, tree=variants.without(tree, *OF_A_STUDY)), values))
        except ScenarioError as error:
            problems.update(dict.fromkeys(replace(p, key=one.told(p.key)) for p in error.problems))
        else:
            found.append(Variant(position=one.position, name=one.name, says=one.says, scenario=whole))
    if problems:
        raise ScenarioError(_in_order(list(problems), raw.file))
    return found


def _refuse_ends(raw: Raw, tree: Keys, search: searches.Searched) -> None:
    """Raise ScenarioError with every problem of a value that a search may come to."""
    problems: dict[Problem, None] = {}
    base = replace(raw, tree=variants.without(tree, *OF_A_STUDY))
    for key, node in search.ends:
        try:
            _finish(laid_over(base, [(key, node)]))
        except ScenarioError as error:
            problems.update(dict.fromkeys(error.problems))
    if problems:
        raise ScenarioError(_in_order(list(problems), raw.file))


def _resolved(scenario: Scenario) -> Scenario:
    """Return the scenario with the numbers of nodes and hosts filled in, where the number of clients is known."""
    count = scenario.num_clients
    if count is None:
        return scenario
    engine = replace(scenario.engine, nodes=scenario.nodes_for(count))
    # The default number of GPU hosts depends on the machine, so it stays open until the run starts.
    if isinstance(engine, Ray | Processes) and requested_device(engine) == "cpu":
        engine = replace(engine, hosts=scenario.hosts_for(count))
    return replace(scenario, engine=engine)


def _sweep_problems(
    sweep: Mapping[str, Any], search: searches.Searched | None
) -> Iterator[tuple[tuple[str, ...], str]]:
    if search is not None:
        sweep = {**sweep, **search.ranges}
        why = None if search.how.metric is None else no_goal(search.how.metric)
        if why is not None:
            yield ("sweep", "metric"), why
    for key in sweep:
        first = key.split(".")[0]
        known = [name for name in keys_of(Scenario) if name not in OF_A_STUDY | {"folder"}]
        if first not in known:
            yield ("sweep", key), f"{show(key)} starts with no section of a scenario{did_you_mean(first, known)}"
    for key, values in sweep.items():
        for place, value in enumerate(values):
            if any(_equal(value, before) for before in values[:place]):
                yield ("sweep", key, str(place)), f"{show(value)} is there twice; each value is run once"


def _equal(a: Any, b: Any) -> bool:
    """Return whether two values of an axis are the same: 1 and 1.0 are, 1 and true are not."""
    return bool(a == b) and isinstance(a, bool) == isinstance(b, bool)


def _in_order(problems: Sequence[Problem], file: str) -> list[Problem]:
    """Return the problems once each, fit for a terminal: the file's own by line, then its base's, then the options'."""

    def rank(problem: Problem) -> int:
        return 2 if problem.column == 0 else 0 if problem.file == file else 1

    ordered = sorted(dict.fromkeys(problems), key=lambda p: (rank(p), p.line, p.column))
    return [replace(p, key=printable(p.key[:MAX_KEY]), message=printable(p.message)) for p in ordered]


_given: ContextVar[Overrides] = ContextVar("objects", default=())


@contextmanager
def given(values: Overrides) -> Iterator[None]:
    """Let texts such as `object:Net` in what is read for a while mean the objects among these values by dotted key."""
    token = _given.set(values)
    try:
        yield
    finally:
        _given.reset(token)


def _with_objects(raw: Raw) -> Raw:
    """Return what was read with the objects that are given at the places of their texts."""
    if raw.tree is None or not _given.get():
        return raw
    tree = _placed(raw.tree, ())
    assert isinstance(tree, Keys)
    return replace(raw, tree=tree)


def _placed(node: Node, path: tuple[str, ...]) -> Node:
    if isinstance(node, Keys):
        inside = {name: Entry(entry.key, _placed(entry.node, (*path, name))) for name, entry in node.entries.items()}
        return Keys(inside, node.place)
    if isinstance(node, Items):
        return Items(tuple(_placed(item, (*path, str(number))) for number, item in enumerate(node.items)), node.place)
    if not isinstance(node.value, str) or not node.value.startswith(f"{OBJECT}:"):
        return node
    for option in _given.get():
        above = () if isinstance(option, str) else tuple(option[0].split("."))
        if above and path[: len(above)] == above:
            found = _below(option[1], path[len(above) :], node.place)
            hashing: Hashing = "sample" if node.value.startswith(SAMPLED) else "all"
            if found is not None and str(of_object(found, None, hashing).text) == node.value:  # else it is another one
                return Scalar(ObjectText.of(node.value, found), node.place)
    return node


def _below(value: Any, path: Sequence[str], place: Place) -> Any:
    """Return what a value says of a place below its own, None for nothing; a last key alone is that of its word."""
    if not path:
        return value
    name = path[0]
    if isinstance(value, Mapping) and name in value:
        return _below(value[name], path[1:], place)
    if isinstance(value, list | tuple) and name.isdecimal() and int(name) < len(value):
        return _below(value[int(name)], path[1:], place)
    if len(path) == 1:
        word = unfolded(Object(value), place, name).entries[name].node
        return word.value.target if isinstance(word, Scalar) and isinstance(word.value, Object) else None
    return _below(getattr(value, name), path[1:], place) if hasattr(value, name) else None
