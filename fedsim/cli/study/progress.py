"""Progress messages and warnings shared by the commands that execute many runs."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from fedsim.analysis.run_result import RunResult


@contextmanager
def exit_on_interrupt_signal() -> Iterator[None]:
    """Turn Ctrl-C or SIGTERM during a study into a message on how to continue, and exit with the signal's code."""
    from fedsim.system.signals import Stopped

    try:
        yield
    except Stopped as stop:
        typer.echo(f"{stop}; run the same command again to continue: finished runs are not repeated", err=True)
        raise typer.Exit(stop.exit_code) from None


@contextmanager
def hide_scenario_warnings(quiet: bool) -> Iterator[None]:
    """Apply `--quiet` to what a study says about its scenario before it trains."""
    checks = logging.getLogger("fedsim.study.checks")
    checks.disabled = quiet
    try:
        yield
    finally:
        checks.disabled = False


def print_run_outcome(label: str, outcome: RunResult, *, on_validation: bool = False) -> None:
    """Print a run's label, status and final metrics on one line."""
    from fedsim.metrics.main_metric import mark_training_score
    from fedsim.metrics.registry import get_display_name
    from fedsim.metrics.sinks.console import format_score

    values = {**outcome.final, **outcome.main_metrics}
    final = "  ".join(f"{get_display_name(name)} {format_score(name, values)}" for name in outcome.main_metrics)
    if any(mark_training_score(name, [outcome.summary]) for name in outcome.main_metrics):
        final += " (clients are scored on training examples)"
    if on_validation:
        final = final.replace("test ", "validation ")
    reused_note = " (finished before)" if outcome.was_reused else ""
    typer.echo(f"{label}  {outcome.status}{reused_note}  {final}".rstrip())


def print_runs_without_clients(results: Iterable[tuple[str, RunResult | None]]) -> None:
    """Print the runs that had no participants or whose model stood still, with the reason."""
    labels_by_reason: dict[str, list[str]] = {}
    for label, outcome in results:
        if outcome is not None and (reason := outcome.summary.get("empty") or outcome.summary.get("unchanged")):
            labels_by_reason.setdefault(str(reason), []).append(label)
    for reason, runs in labels_by_reason.items():
        others = f" and {len(runs) - 1} more" if len(runs) > 1 else ""
        typer.echo(f"{runs[0]}{others}: {reason}", err=True)


def print_failed_runs(failed: Iterable[tuple[str, RunResult]]) -> None:
    """Print the error of each failed run."""
    for label, outcome in failed:
        typer.echo(f"{label}: {outcome.status}: {outcome.error}", err=True)


def end_study(folder: Path, exit_code: int = 0, rerun_reasons: Iterable[str] = ()) -> None:
    """Print why runs were repeated, and the command that opens the study in the dashboard. Exit if a run failed."""
    for reason in dict.fromkeys(rerun_reasons):
        typer.echo(f"trained again instead of reusing earlier results: {reason}", err=True)
    path = folder.relative_to(Path.cwd()) if folder.is_relative_to(Path.cwd()) else folder
    typer.echo(f"open the dashboard with: fedsim serve --store {shlex.quote(str(path))}")
    if exit_code:
        raise typer.Exit(exit_code)
