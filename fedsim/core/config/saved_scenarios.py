"""Tell the checks that a scenario belongs to a stored run, which must open although a new one would be refused."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from fedsim.core.errors import ScenarioError

_accepted: ContextVar[bool] = ContextVar("accepted", default=False)


@contextmanager
def loading_saved_scenario() -> Iterator[None]:
    """Skip the checks that only a new run must pass."""
    accepted = _accepted.set(True)
    try:
        yield
    finally:
        _accepted.reset(accepted)


def is_loading_saved_scenario() -> bool:
    """Return whether the scenario being read belongs to an existing run."""
    return _accepted.get()


def refuse_new_run(problem: str) -> None:
    """Raise ScenarioError for an ambiguous input, unless a stored run has already taken the usual reading."""
    if not is_loading_saved_scenario():
        raise ScenarioError(problem)
