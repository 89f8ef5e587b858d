"""`fedsim check`: find out what kind of component a name refers to, and run the conformance checks for that kind.

The component is written as on the command line: a name or a plugin reference, with options as `name:option=value`.
"""

from __future__ import annotations

import inspect
import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial, update_wrapper
from typing import Any

import numpy as np

from fedsim import participation, strategies
from fedsim.compression import EXTENSION_POINT as CODECS
from fedsim.compression import Codec
from fedsim.compression import catalogue as codecs
from fedsim.conformance import CLAIMED, CODEC_LAWS, LAWS, PROCESS_LAWS, WORK_LAWS, Verdict
from fedsim.conformance.flower import FLOWER_LAWS, silenced_flower_log
from fedsim.conformance.play import describe_check, not_applicable
from fedsim.conformance.work import TrainingFixture, TrainingResult
from fedsim.core import FedsimError, Rule, ScenarioError
from fedsim.core.client_work import OwnWork
from fedsim.core.client_work import catalogue as works
from fedsim.participation.plugin import EXTENSION_POINT as PROCESSES
from fedsim.plugins.client_work import EXTENSION_POINT as WORK
from fedsim.plugins.errors import InvalidPluginError, format_error
from fedsim.plugins.extension_point import ExtensionPoint
from fedsim.plugins.reference import PluginRef, resolve_reference
from fedsim.scenario import Scenario, from_dict, plain_text
from fedsim.scenario.messages import did_you_mean
from fedsim.strategies import corrections
from fedsim.strategies.plugin import EXTENSION_POINT as RULES
from fedsim.strategies.stock import Stock
from fedsim.study.strategies import parse

Law = Callable[[Any], Verdict]
TINY: dict[str, Any] = {
    "name": "check",
    "seed": 3,
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": [[0.0], [4.0], [1.0], [2.0]], "curvature": [1.0, 3.0, 2.0, 1.0]},
    "model": {"name": "point", "init": [1.0]},
    "client": {"local_steps": 2, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
    "checkpoint": {"every": 3},
}
"""The small scenario in which the checks run an aggregation rule on the real engine."""
SURROUNDINGS: tuple[dict[str, Any], ...] = (
    {},
    {"participation": {"kind": "full"}},
    {"participation": {"kind": "full"}, "client": {"local_steps": 1, "lr": 0.1}},
    {"checkpoint": None},
)
"""Alternative settings for `TINY`, which are tried in order if a rule rejects that scenario."""
LEARNT: dict[str, Any] = {
    **{key: TINY[key] for key in ("name", "seed", "rounds", "participation")},
    "data": {"dataset": "synthetic", "clients": 6},
    "model": {"name": "linear"},
    "client": {"local_steps": 3, "batch_size": 8, "lr": 0.1},
    "strategy": {"name": "fedavg"},
}
"""The scenario in which custom local training is checked."""


@dataclass(frozen=True)
class CheckOutcome:
    """One check: its name, its property, the outcome (`holds`, `fails` or `does not apply`) and what was observed."""

    law: str
    says: str
    outcome: str
    seen: str


@dataclass(frozen=True)
class CheckReport:
    """The result of `fedsim check`: the component, its kind, and one row per check."""

    what: str
    kind: str
    rows: tuple[CheckOutcome, ...]

    @property
    def failed(self) -> tuple[str, ...]:
        """The names of the checks that failed."""
        return tuple(row.law for row in self.rows if row.outcome == "fails")

    def as_json(self) -> str:
        """Return the result as JSON."""
        return json.dumps(asdict(self) | {"failed": self.failed}, indent=2)


def check(text: str, folder: str | None = None) -> CheckReport:
    """Check a component, such as `./rule.py:Fading:fade=0.05` or `fedstale:beta=0.3`. Paths are relative to `folder`.

    Raises
    ------
    ScenarioError : the name is unknown, an option is invalid, or there are no checks for this kind of component.
    """
    folder = folder or os.getcwd()
    found = parse(text)
    if len(found) != 1:
        raise ScenarioError(f"{text}: names several components; check one at a time")
    ((name, written),) = found
    options = {key: plain_text(value) for key, value in written.items()}
    kind, subject, laws = _resolve_component(name, options, folder)
    return CheckReport(text, kind, tuple(_run_checks(laws, subject)))


def _resolve_component(name: str, options: Mapping[str, Any], folder: str) -> tuple[str, Any, Sequence[Law]]:
    """Return the kind of component that a name refers to, the component itself, and its checks."""
    extension_point = _find_extension_point(name, folder)
    if isinstance(extension_point, PluginRef):
        return "Flower strategy", _make_flower_factory(extension_point, options), FLOWER_LAWS
    if extension_point is PROCESSES:
        scenario = _read({**TINY, "strategy": {"name": "fedavg"}, "participation": {"kind": name, **options}}, folder)
        return "process", scenario.participation.process, PROCESS_LAWS
    if extension_point is CODECS:
        uplink = {"codec": name, **options}
        return "codec", _read({**LEARNT, "uplink": uplink}, folder).uplink, CODEC_LAWS
    if extension_point is WORK:
        client = {**LEARNT["client"], "work": {"name": name, **options}}
        return "local work", _build_training_fixture(_read({**LEARNT, "client": client}, folder)), WORK_LAWS
    block: dict[str, Any] = {"name": name, **options}
    if name not in strategies.catalogue() and name in corrections.catalogue():
        block = {"name": "fedavg", "correction": block}
    scenario = _choose_test_scenario(block, folder)
    rule = scenario.strategy
    if isinstance(rule, Stock):
        from fedsim.strategies.flower import shipped

        return "Flower strategy", partial(shipped.build_strategy, rule), FLOWER_LAWS
    if not isinstance(rule, Rule):
        what = "has no server model" if rule.rule is None else "has several server models"
        raise ScenarioError(f"{name}: {what}; only strategies with exactly one server model can be checked")
    return "rule", rule, (*LAWS, *CLAIMED, update_wrapper(partial(check_resume, scenario), check_resume))


def _find_extension_point(name: str, folder: str) -> ExtensionPoint | PluginRef:
    """Return the extension point that a name belongs to, or the plugin itself if it is a Flower strategy."""
    known: dict[str, ExtensionPoint] = dict.fromkeys(participation.catalogue(), PROCESSES)
    known |= dict.fromkeys((*strategies.catalogue(), *corrections.catalogue()), RULES)
    known |= {word: CODECS for word in codecs() if word not in known}
    known |= {word: WORK for word, work in works().items() if work is not OwnWork}
    known |= {
        word: extension_point
        for extension_point in (PROCESSES, WORK, CODECS, RULES)
        for word in extension_point.list_installed_names()
    }
    if name in known:
        return known[name]
    if not RULES.is_plugin_name(name):
        from fedsim.strategies.flower.shipped import list_strategy_names

        if name not in list_strategy_names():
            hint = did_you_mean(name, [*known, *list_strategy_names()])
            raise ScenarioError(f"{name!r} is not a strategy, participation process, codec, local work or plugin{hint}")
        name = f"flwr.serverapp.strategy:{name}"
    try:
        plugin_ref = resolve_reference(name, folder, RULES.group)
    except InvalidPluginError as error:
        raise ScenarioError(f"{name}: {error}") from error
    target = plugin_ref.target
    from flwr.serverapp.strategy import Strategy

    if isinstance(target, Strategy) or (inspect.isclass(target) and issubclass(target, Strategy)):
        return plugin_ref
    if callable(getattr(target, "train", None)):
        return WORK
    if inspect.isclass(target) and issubclass(target, Codec):
        return CODECS
    has_cohort = any(callable(getattr(target, name, None)) for name in ("cohort", "process"))
    return PROCESSES if has_cohort or inspect.isroutine(target) else RULES


def _make_flower_factory(plugin_ref: PluginRef, options: Mapping[str, Any]) -> Callable[[], Any]:
    """Return a function that creates the user's Flower strategy."""
    if not isinstance(plugin_ref.target, type):
        raise ScenarioError(
            f"{plugin_ref.location}: {plugin_ref.name} is an object, but the checks need new ones; name its class"
        )
    from fedsim.strategies.flower.shipped import ALONE

    names = inspect.signature(plugin_ref.target).parameters
    free = any(one.kind is one.VAR_KEYWORD for one in names.values())
    wrong = [
        f"{plugin_ref.text}: {key}: no such option{did_you_mean(key, names)}" for key in options if key not in names
    ]
    if wrong and not free:
        raise ScenarioError("\n".join(wrong))
    given = {**{key: value for key, value in ALONE.items() if key in names}, **options}
    made = partial(plugin_ref.target, **given)
    try:
        with silenced_flower_log():
            made()
    except Exception as error:
        raise ScenarioError(
            f"{plugin_ref.text}: {plugin_ref.location}: cannot be made: {format_error(error)}"
        ) from error
    return made


def _read(mapping: Mapping[str, Any], folder: str) -> Scenario:
    """Validate a small scenario. Errors refer to the command line instead of a file."""
    try:
        return from_dict(mapping, folder=folder)
    except ScenarioError as error:
        problems = [replace(one, file="check", line=1, column=1) for one in error.problems]
        raise (ScenarioError(problems) if problems else error) from None


def _choose_test_scenario(block: Mapping[str, Any], folder: str) -> Scenario:
    refused: list[ScenarioError] = []
    for other in SURROUNDINGS:
        try:
            return _read({**TINY, **other, "strategy": dict(block)}, folder)
        except ScenarioError as error:
            refused.append(error)
    # The scenario with the fewest problems shows the ones that the rule itself causes.
    raise min(refused, key=lambda error: len(error.problems) or 1)


def _build_training_fixture(scenario: Scenario) -> TrainingFixture:
    """Return the test fixture for a scenario's custom local training."""
    from fedsim.clients.custom.kernel import CustomWorkInputs
    from fedsim.clients.custom.states import decode, encode
    from fedsim.clients.custom.work import ClassWork
    from fedsim.clients.training import Trainer
    from fedsim.engine.experiment.assembly import convert_data

    scenario = replace(scenario, model=scenario.model.with_files(scenario.folder))
    work, data = scenario.client, convert_data(scenario, scenario.load_data())

    def trainer() -> Trainer:
        return Trainer(scenario.model, work, data, scenario.seed, foreign=ClassWork(work.work, scenario.folder))

    def opened() -> Any:
        taught = trainer()
        start = taught.create_initial_model()

        def trains(clients: Sequence[int], round: int, kept: Mapping[int, bytes]) -> dict[int, TrainingResult]:
            ids, found = np.array(clients, np.int64), {}
            for lane in taught.train_lanes(start, ids, round, foreign=CustomWorkInputs(kept)):
                for place, client in enumerate(lane.clients.tolist()):
                    state = None if lane.states is None else lane.states[place]
                    found[client] = TrainingResult(lane.deltas[place].copy(), state)
            return found

        return trains

    return TrainingFixture(
        opened, trainer().layout.size, lambda state: encode(decode(state)), tuple(range(data.num_clients))
    )


def check_resume(scenario: Scenario, _: Rule) -> Verdict:
    """*engine*: a run resumed from a checkpoint is bitwise identical to the uninterrupted run."""
    import tempfile
    from pathlib import Path

    from fedsim.engine.run.run import execute
    from fedsim.study.verify import verify

    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder) / "run"
        execute(scenario, out=run)
        found = verify(run)
    return Verdict("engine", not found.differences, " ".join(str(found).split()))


def _run_checks(laws: Sequence[Law], subject: Any) -> Iterator[CheckOutcome]:
    """Run the checks and yield one row for each.

    An exception fails the first check in which it occurs. Later checks with the same exception do not apply.
    """
    failures: set[str] = set()
    for law in laws:
        name, text = describe_check(law)
        try:
            verdict = law(subject)
        except ScenarioError as error:
            verdict = not_applicable(name, f"the component rejects this check's scenario: {_summarize_error(error)}")
        except FedsimError as error:
            verdict = _build_failure_verdict(name, _summarize_error(error), failures)
        except Exception as error:
            verdict = _build_failure_verdict(name, format_error(error), failures)
        outcome = ("holds" if verdict.holds else "fails") if verdict.applies else "does not apply"
        yield CheckOutcome(name, text, outcome, verdict.seen)


def _build_failure_verdict(name: str, text: str, failures: set[str]) -> Verdict:
    if text in failures:
        return not_applicable(name, "the same error as above")
    failures.add(text)
    return Verdict(name, holds=False, seen=text)


def _summarize_error(error: Exception) -> str:
    return str(error).splitlines()[0] if str(error) else type(error).__name__
