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
from fedsim.compression import get_catalog as codecs
from fedsim.conformance import (
    CODEC_CHECKS,
    CORRECTION_CLAIM_CHECKS,
    LOCAL_TRAINING_CHECKS,
    PARTICIPATION_CHECKS,
    RULE_CHECKS,
    Verdict,
)
from fedsim.conformance.flower import FLOWER_CHECKS, silenced_flower_log
from fedsim.conformance.local_training import LocalTrainingCheckSetup, TrainingResult
from fedsim.conformance.rules import check_old_updates_unused
from fedsim.conformance.simulator import build_not_applicable_verdict, describe_check, set_check_name
from fedsim.core import ClientHooks, Correction, FedsimError, Rule, ScenarioError
from fedsim.core.client_hooks import BUILT_IN as BUILT_IN_HOOKS
from fedsim.core.client_hooks import STEP_METHODS, overrides
from fedsim.core.needs import collect_needs
from fedsim.core.training_method import BuiltInTraining
from fedsim.core.training_method import get_catalog as works
from fedsim.core.update_age import read_max_update_age
from fedsim.participation.plugin import EXTENSION_POINT as PROCESSES
from fedsim.participation.selectors import get_catalog as selectors
from fedsim.participation.selectors.plugin import EXTENSION_POINT as SELECTORS
from fedsim.plugins.client_hooks import EXTENSION_POINT as CLIENT_HOOKS
from fedsim.plugins.errors import InvalidPluginError, format_error
from fedsim.plugins.evaluation_hooks import EXTENSION_POINT as EVALUATION_HOOKS
from fedsim.plugins.extension_point import ExtensionPoint, PluginConfig
from fedsim.plugins.reference import PluginRef, load_plugin_from_reference
from fedsim.plugins.training_method import EXTENSION_POINT as WORK
from fedsim.scenario import Scenario, from_dict, parse_yaml_text
from fedsim.scenario.error_messages import did_you_mean
from fedsim.strategies import corrections
from fedsim.strategies.corrections.plugin import EXTENSION_POINT as CORRECTIONS
from fedsim.strategies.plugin import EXTENSION_POINT as RULES
from fedsim.strategies.stock import StockFlowerStrategy
from fedsim.study.comparison.strategy_lists import parse_strategies
from fedsim.study.inspection.plugin_checks.gossip_conformance import (
    GOSSIP_CHECKS,
    GOSSIP_KEYS,
    build_gossip_scenario,
    find_gossip_extension_point,
)
from fedsim.study.inspection.plugin_checks.hook_conformance import (
    NETWORK_TEST_SCENARIO,
    check_clients_train_alike_alone,
)
from fedsim.study.inspection.plugin_checks.selector_conformance import SELECTOR_CHECKS, build_selector_scenario

Check = Callable[[Any], Verdict]
RULE_TEST_SCENARIO: dict[str, Any] = {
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
FALLBACK_SETTINGS: tuple[dict[str, Any], ...] = (
    {},
    {"participation": {"kind": "full"}},
    {"participation": {"kind": "full"}, "client": {"local_steps": 1, "lr": 0.1}},
    {"checkpoint": None},
    NETWORK_TEST_SCENARIO,
    {**NETWORK_TEST_SCENARIO, "server": {"examples": 50}},
)
"""Changes to `RULE_TEST_SCENARIO`, which are tried in order if an aggregation rule rejects that scenario."""
TRAINING_TEST_SCENARIO: dict[str, Any] = {
    **{key: RULE_TEST_SCENARIO[key] for key in ("name", "seed", "rounds", "participation")},
    "data": {"dataset": "synthetic", "clients": 6},
    "model": {"name": "linear"},
    "client": {"local_steps": 3, "batch_size": 8, "lr": 0.1},
    "strategy": {"name": "fedavg"},
}
"""The scenario in which custom local training is checked."""


@dataclass(frozen=True)
class ConformanceCheckOutcome:
    """The result of one conformance check that `fedsim check` ran on a strategy or another component.

    Attributes
    ----------
    law : the name of the check.
    says : a description of the property that the check tests.
    outcome : "holds", "fails" or "does not apply".
    seen : a description of what the check observed.
    """

    law: str
    says: str
    outcome: str
    seen: str


@dataclass(frozen=True)
class ConformanceReport:
    """The result of `fedsim check`: the name and kind of the tested component, and the outcome of each check."""

    what: str
    kind: str
    rows: tuple[ConformanceCheckOutcome, ...]

    @property
    def failed(self) -> tuple[str, ...]:
        """The names of the conformance checks that the component failed."""
        return tuple(row.law for row in self.rows if row.outcome == "fails")

    def as_json(self) -> str:
        """Return the outcomes of all conformance checks as JSON text."""
        return json.dumps(asdict(self) | {"failed": self.failed}, indent=2)


def check(text: str, folder: str | None = None) -> ConformanceReport:
    """Run the conformance checks on a strategy or other component, such as `./rule.py:Fading` or `fedstale:beta=0.3`.

    File paths in `text` are relative to `folder`, which defaults to the working directory.

    Raises
    ------
    ScenarioError : the name is unknown, an option is invalid, or there are no checks for this kind of component.
    """
    folder = folder or os.getcwd()
    parsed = parse_strategies(text)
    if len(parsed) != 1:
        raise ScenarioError(f"{text}: names several strategies or plugins; pass only one to `fedsim check`")
    ((name, option_texts),) = parsed
    options = {key: parse_yaml_text(value) for key, value in option_texts.items()}
    kind, subject, checks = _find_plugin_and_conformance_checks(name, options, folder)
    return ConformanceReport(text, kind, tuple(_run_conformance_checks(checks, subject)))


def _find_plugin_and_conformance_checks(
    name: str, options: Mapping[str, Any], folder: str
) -> tuple[str, Any, Sequence[Check]]:
    """Look up the component, such as a strategy or codec, that the user asked `fedsim check` to test.

    Returns the kind of component, the object to test, and the conformance checks that apply to it.
    """
    extension_point = _find_plugin_category(name, folder)
    if isinstance(extension_point, PluginRef):
        return "Flower strategy", _make_flower_strategy_factory(extension_point, options), FLOWER_CHECKS
    if extension_point is PROCESSES:
        scenario = _build_test_scenario(
            {**RULE_TEST_SCENARIO, "strategy": {"name": "fedavg"}, "participation": {"kind": name, **options}}, folder
        )
        return "process", scenario.participation.process, PARTICIPATION_CHECKS
    if extension_point is SELECTORS:
        scenario = _build_test_scenario(build_selector_scenario(name, options), folder)
        return "selector", scenario, (*SELECTOR_CHECKS, bind_scenario_to_check(check_resume, scenario))
    if key := GOSSIP_KEYS.get(extension_point):
        scenario = _build_test_scenario(build_gossip_scenario(key, name, options), folder)
        return key, scenario, (*GOSSIP_CHECKS[key], bind_scenario_to_check(check_resume, scenario))
    if extension_point is CODECS:
        uplink = {"codec": name, **options}
        return "codec", _build_test_scenario({**TRAINING_TEST_SCENARIO, "uplink": uplink}, folder).uplink, CODEC_CHECKS
    if extension_point is WORK:
        client = {**TRAINING_TEST_SCENARIO["client"], "work": {"name": name, **options}}
        return (
            "local work",
            _build_inputs_to_check_local_training(
                _build_test_scenario({**TRAINING_TEST_SCENARIO, "client": client}, folder)
            ),
            LOCAL_TRAINING_CHECKS,
        )
    block: dict[str, Any] = {"name": name, **options}
    if extension_point is CLIENT_HOOKS:
        client = {**NETWORK_TEST_SCENARIO["client"], "hooks": [block]}
        scenario = _build_test_scenario({**NETWORK_TEST_SCENARIO, "client": client}, folder)
        return (
            "client hook",
            scenario,
            (bind_scenario_to_check(check_resume, scenario), check_clients_train_alike_alone),
        )
    if extension_point is EVALUATION_HOOKS:
        settings = {"evaluate": {"every": 1, "hooks": [block]}, "server": {"examples": 50}}
        scenario = _build_test_scenario(NETWORK_TEST_SCENARIO | settings, folder)
        return "evaluation hook", scenario, (bind_scenario_to_check(check_resume, scenario),)
    if extension_point is CORRECTIONS or (name not in strategies.get_catalog() and name in corrections.get_catalog()):
        block = {"name": "fedavg", "correction": block}
    scenario = _choose_test_scenario(block, folder)
    rule = scenario.strategy
    if isinstance(rule, StockFlowerStrategy):
        from fedsim.strategies.flower import builtin

        return "Flower strategy", partial(builtin.build_strategy, rule), FLOWER_CHECKS
    if not isinstance(rule, Rule):
        reason = "has no server model" if rule.rule is None else "has several server models"
        raise ScenarioError(f"{name}: {reason}; `fedsim check` supports only strategies with one global model")
    checks: Sequence[Check] = (*RULE_CHECKS, *CORRECTION_CLAIM_CHECKS)
    if read_max_update_age(rule) is not None:
        checks = (*checks, check_old_updates_unused)
    if _runs_the_model(rule):
        checks = [_excuse_missing_model(one) for one in checks]
        if scenario.model.name != NETWORK_TEST_SCENARIO["model"]["name"]:
            scenario = _build_test_scenario({**NETWORK_TEST_SCENARIO, "strategy": block}, folder)
    return "rule", rule, (*checks, bind_scenario_to_check(check_resume, scenario))


def _runs_the_model(rule: Rule) -> bool:
    parts = [part for part in (rule, rule.get_correction()) if part is not None]
    needs = {need for part in parts for need in collect_needs(part)}
    has_steps = any(isinstance(part, PluginConfig) and overrides(part, *STEP_METHODS) for part in parts)
    return has_steps or bool(needs & {"server_context", "server_examples"})


def _excuse_missing_model(run_check: Check) -> Check:
    """Let a check on quadratics not apply if the rule raises an error. `check_resume` runs it with a network."""

    def run(rule: Rule) -> Verdict:
        try:
            return run_check(rule)
        except (FedsimError, ValueError) as error:
            reason = f"the rule needs a network, and this check has none: {_summarize_error(error)}"
            return build_not_applicable_verdict(describe_check(run_check)[0], reason)

    return update_wrapper(run, run_check)


def _find_plugin_category(name: str, folder: str) -> ExtensionPoint | PluginRef:
    """Return which kind of plugin, such as a strategy or a codec, the user asked `fedsim check` to test.

    Flower strategies have no plugin category in fedsim. For them, the result is a reference to the strategy's class.
    """
    known: dict[str, ExtensionPoint] = dict.fromkeys(participation.get_catalog(), PROCESSES)
    known |= dict.fromkeys((*strategies.get_catalog(), *corrections.get_catalog()), RULES)
    known |= {entry: CODECS for entry in codecs() if entry not in known}
    known |= {entry: WORK for entry, work in works().items() if work is not BuiltInTraining}
    known |= {entry: CLIENT_HOOKS for entry in BUILT_IN_HOOKS() if entry not in known}
    known |= {entry: SELECTORS for entry in selectors() if entry not in known}
    known |= {
        entry: extension_point
        for extension_point in (*GOSSIP_KEYS, SELECTORS, CLIENT_HOOKS, EVALUATION_HOOKS, PROCESSES, WORK, CODECS, RULES)
        for entry in extension_point.list_installed_names()
    }
    if name in known:
        return known[name]
    if not RULES.is_plugin_name(name):
        from fedsim.strategies.flower.builtin import list_strategy_names

        if name not in list_strategy_names():
            hint = did_you_mean(name, [*known, *list_strategy_names()])
            raise ScenarioError(
                f"{name!r} is not a strategy, participation process, selector, codec, training method or plugin{hint}"
            )
        name = f"flwr.serverapp.strategy:{name}"
    try:
        plugin_ref = load_plugin_from_reference(name, folder, RULES.group)
    except InvalidPluginError as error:
        raise ScenarioError(f"{name}: {error}") from error
    target = plugin_ref.target
    from flwr.serverapp.strategy import Strategy

    if isinstance(target, Strategy) or (inspect.isclass(target) and issubclass(target, Strategy)):
        return plugin_ref
    if inspect.isclass(target) and issubclass(target, participation.Selector):
        return SELECTORS
    if inspect.isclass(target) and issubclass(target, ClientHooks) and not issubclass(target, Rule):
        return CORRECTIONS if issubclass(target, Correction) else CLIENT_HOOKS
    if callable(getattr(target, "train", None)):
        return WORK
    if inspect.isclass(target) and issubclass(target, Codec):
        return CODECS
    if point := find_gossip_extension_point(target):
        return point
    has_cohort = any(callable(getattr(target, name, None)) for name in ("cohort", "process"))
    if not has_cohort and _is_evaluation_hook(target):
        return EVALUATION_HOOKS
    return PROCESSES if has_cohort or inspect.isroutine(target) else RULES


def _is_evaluation_hook(target: object) -> bool:
    if inspect.isfunction(target):
        return list(inspect.signature(target).parameters)[:1] == ["server"]
    return inspect.isclass(target) and hasattr(target, "evaluate") and not issubclass(target, Rule)


def _make_flower_strategy_factory(plugin_ref: PluginRef, options: Mapping[str, Any]) -> Callable[[], Any]:
    """Return a function that creates the user's Flower strategy."""
    if not isinstance(plugin_ref.target, type):
        raise ScenarioError(
            f"{plugin_ref.location}: {plugin_ref.name} is an instance; give its class to `fedsim check`"
        )
    from fedsim.strategies.flower.builtin import DEFAULT_OPTIONS

    names = inspect.signature(plugin_ref.target).parameters
    takes_any_keyword = any(parameter.kind is parameter.VAR_KEYWORD for parameter in names.values())
    problems = [
        f"{plugin_ref.text}: {key}: no such option{did_you_mean(key, names)}" for key in options if key not in names
    ]
    if problems and not takes_any_keyword:
        raise ScenarioError("\n".join(problems))
    arguments = {**{key: value for key, value in DEFAULT_OPTIONS.items() if key in names}, **options}
    factory = partial(plugin_ref.target, **arguments)
    try:
        with silenced_flower_log():
            factory()
    except Exception as error:
        raise ScenarioError(
            f"{plugin_ref.text}: {plugin_ref.location}: creating the strategy failed: {format_error(error)}"
        ) from error
    return factory


def _build_test_scenario(mapping: Mapping[str, Any], folder: str) -> Scenario:
    """Build and validate the small scenario in which `fedsim check` tests a strategy or another component."""
    try:
        return from_dict(mapping, folder=folder)
    except ScenarioError as error:
        # The scenario has no file, and its invalid values come from the command line, so errors name the command.
        problems = [replace(problem, file="check", line=1, column=1) for problem in error.problems]
        raise (ScenarioError(problems) if problems else error) from None


def _choose_test_scenario(block: Mapping[str, Any], folder: str) -> Scenario:
    errors: list[ScenarioError] = []
    for settings in FALLBACK_SETTINGS:
        try:
            return _build_test_scenario({**RULE_TEST_SCENARIO, **settings, "strategy": dict(block)}, folder)
        except ScenarioError as error:
            errors.append(error)
    # The scenario with the fewest problems shows the ones that the rule itself causes.
    raise min(errors, key=lambda error: len(error.problems) or 1)


def _build_inputs_to_check_local_training(scenario: Scenario) -> LocalTrainingCheckSetup:
    """Return the objects that the conformance checks need to test a user's custom training loop."""
    from fedsim.clients.custom.client_states import deserialize_state, serialize_state
    from fedsim.clients.custom.kernel import CustomTrainingInputs
    from fedsim.clients.custom.user_training_class import UserClassTrainingFactory
    from fedsim.clients.training import Trainer
    from fedsim.engine.experiment.build_from_scenario import convert_data_for_model
    from fedsim.engine.experiment.model_inputs import fit_model

    scenario = replace(scenario, model=scenario.model.resolve_files(scenario.folder))
    work = scenario.client
    data = convert_data_for_model(scenario, scenario.load_data())
    scenario = fit_model(scenario, data)

    def trainer() -> Trainer:
        return Trainer(
            scenario.model, work, data, scenario.seed, custom_work=UserClassTrainingFactory(work.work, scenario.folder)
        )

    def create_train_function() -> Any:
        local_trainer = trainer()
        start = local_trainer.create_initial_model()

        def train(clients: Sequence[int], round: int, states: Mapping[int, bytes]) -> dict[int, TrainingResult]:
            ids = np.array(clients, np.int64)
            results = {}
            for lane in local_trainer.train_lanes(start, ids, round, custom_inputs=CustomTrainingInputs(states)):
                for index, client in enumerate(lane.clients.tolist()):
                    state = None if lane.states is None else lane.states[index]
                    results[client] = TrainingResult(lane.deltas[index].copy(), state)
            return results

        return train

    return LocalTrainingCheckSetup(
        create_train_function,
        trainer().layout.size,
        lambda state: serialize_state(deserialize_state(state)),
        tuple(range(data.num_clients)),
    )


@set_check_name("engine")
def check_resume(scenario: Scenario, _: Rule) -> Verdict:
    """Check that a run resumed from a checkpoint is bitwise identical to the uninterrupted run."""
    from fedsim.engine.run.run import execute_run
    from fedsim.engine.run.temporary_folder import temporary_run_folder
    from fedsim.study.inspection.verify import verify

    with temporary_run_folder() as run:
        execute_run(scenario, out=run)
        result = verify(run)
    return Verdict("engine", not result.differences, " ".join(str(result).split()))


def bind_scenario_to_check(run_check: Callable[[Scenario, Any], Verdict], scenario: Scenario) -> Check:
    """Return a conformance check function with its scenario argument filled in, keeping its name and docstring."""
    return update_wrapper(partial(run_check, scenario), run_check)


def _run_conformance_checks(checks: Sequence[Check], subject: Any) -> Iterator[ConformanceCheckOutcome]:
    """Run the conformance checks of `fedsim check` on a strategy or other plugin, and yield the outcome of each.

    If the plugin raises an exception, that check fails. Later checks that hit the same exception are reported as "does
    not apply", so that one bug counts as one failure.
    """
    failures: set[str] = set()
    for run_check in checks:
        name, text = describe_check(run_check)
        try:
            verdict = run_check(subject)
        except ScenarioError as error:
            verdict = build_not_applicable_verdict(
                name, f"the component rejects this check's scenario: {_summarize_error(error)}"
            )
        except FedsimError as error:
            verdict = _build_failed_check_result(name, _summarize_error(error), failures)
        except Exception as error:
            verdict = _build_failed_check_result(name, format_error(error), failures)
        outcome = "does not apply"
        if verdict.applies:
            outcome = "holds" if verdict.holds else "fails"
        yield ConformanceCheckOutcome(name, text, outcome, verdict.observed)


def _build_failed_check_result(name: str, text: str, failures: set[str]) -> Verdict:
    if text in failures:
        return build_not_applicable_verdict(name, "the same error as above")
    failures.add(text)
    return Verdict(name, holds=False, observed=text)


def _summarize_error(error: Exception) -> str:
    return str(error).splitlines()[0] if str(error) else type(error).__name__
