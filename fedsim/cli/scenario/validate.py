"""`fedsim validate FILE...`: check scenarios without running anything."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import SetOption
from fedsim.core import ScenarioError
from fedsim.core.wording import count_noun

if TYPE_CHECKING:
    from fedsim.scenario import Scenario
    from fedsim.scenario.tuning import Tuning


def validate(
    files: Annotated[list[str], typer.Argument(metavar="FILE...", help="Scenario files.", show_default=False)],
    overrides: SetOption = None,
    show: Annotated[
        bool, typer.Option("--show", help="Print every resolved value with its origin, and what was overridden.")
    ] = False,
) -> None:
    """Check scenario files and print one line per error. The exit code is 2 if there are errors.

    This command builds no model, and trains nothing. Use `fedsim plan` to check that the model fits the data.

    Examples
    --------
    fedsim validate mine.yaml --set strategy.server_lr=0.5 --show
    """
    from fedsim.scenario import load

    errors: list[str] = []
    for file in files:
        try:
            scenario = load(file, overrides or [])
            _print_findings(scenario, show=show)
            first_run = _check_data(scenario)
            _check_tuning(scenario)
            typer.echo(f"{file}: ok ({_summarize(first_run)})")
        except ScenarioError as error:
            errors += str(error).splitlines()
    if errors:
        raise ScenarioError("\n".join(dict.fromkeys(errors)))


def _print_findings(scenario: Scenario, *, show: bool) -> None:
    from fedsim.cli.scenario.values import format_values
    from fedsim.scenario import find_warnings
    from fedsim.scenario.lost_values import list_expected_losses

    if show:
        typer.echo("\n".join(format_values(scenario)))
    for note in list_expected_losses(scenario, replaced=show):
        typer.echo(str(note))
    for warning in find_warnings(scenario):
        typer.echo(str(warning), err=True)
    if scenario.seeds or scenario.compare or scenario.across or (scenario.origin and scenario.origin.variants):
        from fedsim.study.comparison.seeds import choose_seeds, warn_of_unused_seeds

        warn_of_unused_seeds(scenario, choose_seeds(scenario))


def _check_data(scenario: Scenario) -> Scenario:
    """Make the choices that depend on the data, as a run would, and return the scenario with their keys."""
    from fedsim.engine.trained.unseen_tests import keep_tests_unseen, without_warnings
    from fedsim.scenario import expand_sweep
    from fedsim.study.checks import check_runs

    said: set[str] = set()
    (single,) = keep_tests_unseen([scenario], said=said)
    check_runs([single])
    others = expand_sweep(scenario) if scenario.sweep else []
    if scenario.origin is not None:
        others += [variant.scenario for variant in scenario.origin.variants]
        others += [setting.scenario for setting in scenario.origin.settings]
    others = keep_tests_unseen(others, is_study=True, said=said)
    with without_warnings():
        check_runs(others)
    return single


def _check_tuning(scenario: Scenario) -> None:
    """Plan the trials as `fedsim compare` would, which checks their keys and values against each entry."""
    if scenario.tune is None:
        return
    # Only the model and the data show whether a known metric is reported.
    tune = replace(scenario.tune, metric=None)
    try:
        _plan_trials(replace(scenario, tune=tune))
    except ScenarioError as error:
        if scenario.compare is not None or (scenario.origin and scenario.origin.variants):
            raise
        _plan_trials(replace(scenario, tune=_keep_own_method(tune, scenario)))
        advice = "the file has no `compare:`, so add the methods that `tune` is meant for with --strategies"
        typer.echo(f"{error}\ntune: warning: {advice}", err=True)


def _keep_own_method(tune: Tuning, scenario: Scenario) -> Tuning:
    """Remove the entries and options that may belong to methods which the command line adds."""
    from fedsim.study.comparison.strategy_lists import get_compared_methods_by_label

    def is_foreign(key: str) -> bool:
        section, _, option = key.partition(".")
        return section == "strategy" and not hasattr(scenario.strategy, option.partition(".")[0])

    labels = get_compared_methods_by_label(scenario)
    grid = {key: values for key, values in tune.grid.items() if not is_foreign(key)}
    return replace(tune, grid=grid, entries={name: own for name, own in tune.entries.items() if name in labels})


def _plan_trials(scenario: Scenario) -> None:
    from fedsim.study.comparison.compare import plan_comparison
    from fedsim.study.tuning.tuning_options import read_tuning_request

    plan_comparison(scenario, (scenario.seed,), None, None, read_tuning_request(scenario))


def _summarize(scenario: Scenario) -> str:
    from fedsim.scenario import expand_sweep, scenario_hash
    from fedsim.scenario.default_nodes import suits_one_node

    hashed = scenario
    # Loading fills in no nodes if only the data gives the number of clients.
    if scenario.engine.nodes is None and suits_one_node(scenario):
        hashed = replace(scenario, engine=replace(scenario.engine, nodes=1))
    clients = "clients set by the data" if scenario.num_clients is None else count_noun(scenario.num_clients, "client")
    parts = [f"hash {scenario_hash(hashed)[:8]}", clients, count_noun(scenario.rounds, "round")]
    if scenario.origin is not None and scenario.origin.search is not None:
        parts.append(count_noun(scenario.origin.search.options.trials, "trial"))
    if scenario.sweep:
        parts.append(count_noun(len(expand_sweep(scenario)), "run"))
    return ", ".join(parts)
