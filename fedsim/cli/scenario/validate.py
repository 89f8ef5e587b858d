"""`fedsim validate FILE...`: check scenarios without running anything."""

from __future__ import annotations

from typing import Annotated

import typer

from fedsim.cli.options import SetOption
from fedsim.core import Problem, ScenarioError


def validate(
    files: Annotated[list[str], typer.Argument(metavar="FILE...", help="Scenario files.", show_default=False)],
    overrides: SetOption = None,
) -> None:
    """Check scenario files and print one line per error. The exit code is 2 if there are errors.

    This command builds no model and loads no dataset. Use `fedsim plan` to check that the model fits the data.

    Examples
    --------
    fedsim validate mine.yaml --set strategy.server_lr=0.5
    """
    problems: list[Problem] = []
    for file in files:
        try:
            typer.echo(f"{file}: ok ({_validate_and_summarize_scenario(file, overrides or [])})")
        except ScenarioError as error:
            problems.extend(error.problems)
    if problems:
        raise ScenarioError(list(dict.fromkeys(problems)))


def _validate_and_summarize_scenario(file: str, overrides: list[str]) -> str:
    from fedsim.scenario import expand_sweep, find_warnings, load, scenario_hash

    scenario = load(file, overrides)
    for warning in find_warnings(scenario):
        typer.echo(str(warning), err=True)
    clients = (
        "clients set by the data"
        if scenario.num_clients is None
        else _format_count_with_noun(scenario.num_clients, "client")
    )
    parts = [f"hash {scenario_hash(scenario)[:8]}", clients, _format_count_with_noun(scenario.rounds, "round")]
    if scenario.origin is not None and scenario.origin.search is not None:
        parts.append(_format_count_with_noun(scenario.origin.search.options.trials, "trial"))
    if scenario.sweep:
        parts.append(_format_count_with_noun(len(expand_sweep(scenario)), "run"))
    return ", ".join(parts)


def _format_count_with_noun(number: int, noun: str) -> str:
    return f"{number:,} {noun}" + ("s" if number != 1 else "")
