"""Turn off newer validation and parsing rules while fedsim reads the scenario of a stored run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from fedsim.core.behaviors import OLDEST_FORMAT, Behaviors
from fedsim.core.errors import ScenarioError

_accepted: ContextVar[bool] = ContextVar("accepted", default=False)
_first_format: ContextVar[int | None] = ContextVar("first_format", default=None)


@contextmanager
def loading_saved_scenario(*, old_release: bool = False, first_format: int | None = None) -> Iterator[None]:
    """Skip the checks that newer releases added, so that a stored run stays readable.

    Input files are parsed as in the release that wrote `first_format`. `old_release` stands for the oldest.
    """
    accepted = _accepted.set(True)
    began = _first_format.set(OLDEST_FORMAT if old_release else first_format or _first_format.get())
    try:
        yield
    finally:
        _first_format.reset(began)
        _accepted.reset(accepted)


def is_loading_saved_scenario() -> bool:
    """Return whether the scenario being read belongs to an existing run."""
    return _accepted.get()


def refuse_new_run(problem: str) -> None:
    """Raise ScenarioError for an ambiguous input, unless a stored run has already taken the usual reading."""
    if not is_loading_saved_scenario():
        raise ScenarioError(problem)


def get_first_format() -> int | None:
    """Return the format in which the stored run that is being loaded began, or None if there is no such run."""
    return _first_format.get()


def get_behaviors() -> Behaviors:
    """Return the behaviors of the stored run that is being loaded, or else those of a new run."""
    return Behaviors.of_format(_first_format.get())
