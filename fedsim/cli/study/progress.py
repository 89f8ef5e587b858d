"""What the commands that carry out many runs say alike: how each run ended, what became of the whole, how to go on."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from fedsim.analysis.outcome import RunResult
    from fedsim.scenario import Scenario


@contextmanager
def interruptible() -> Iterator[None]:
    """End the command after a signal, and say how it goes on."""
    from fedsim.system.signals import Stopped

    try:
        yield
    except Stopped as stop:
        typer.echo(f"{stop}; say the same again to go on: finished runs are not repeated", err=True)
        raise typer.Exit(stop.exit_code) from None


def tell(words: str, outcome: RunResult) -> None:
    """Print how a run ended, in one line; `words` say which it is."""
    from fedsim.metrics.registry import called

    final = "  ".join(f"{called(name)} {value:.4g}" for name, value in outcome.headlines.items())
    again = " (finished before)" if outcome.recognised else ""
    typer.echo(f"{words}  {outcome.status}{again}  {final}".rstrip())


RESTS_ON = {
    "memory": {"strategy", "uplink", "probe"},
    "devices": {"client", "data"},
    "participation": {"data", "rounds"},
    "probe": {"rounds"},
    "stop": {"rounds", "evaluate"},
}
"""Of which other sections a warning about one speaks, too."""


def warn(scenario: Scenario, axes: Iterable[str] = ()) -> None:
    """Print what is allowed in the scenario of a study and hardly meant, as `fedsim run` does.

    Of sections that the study itself changes, by dotted keys as its `axes`, nothing can be said yet.
    """
    from fedsim.scenario import warnings

    changed = {key.partition(".")[0] for key in axes}
    for warning in warnings(scenario):
        section = warning.key.partition(".")[0]
        if not changed & {section, *RESTS_ON.get(section, ())}:
            typer.echo(str(warning), err=True)


def tell_empty(ended: Iterable[tuple[str, RunResult | None]]) -> None:
    """Print why nobody took part in runs: their models are the first ones, and their numbers no results."""
    found: dict[str, list[str]] = {}
    for words, outcome in ended:
        if outcome is not None and "empty" in outcome.summary:
            found.setdefault(str(outcome.summary["empty"]), []).append(words)
    for why, runs in found.items():
        others = f" and {len(runs) - 1} more" if len(runs) > 1 else ""
        typer.echo(f"{runs[0]}{others}: {why}", err=True)


def tell_failed(failed: Iterable[tuple[str, RunResult]]) -> None:
    """Print what stopped the runs that have no result."""
    for words, outcome in failed:
        typer.echo(f"{words}: {outcome.status}: {outcome.error}", err=True)
