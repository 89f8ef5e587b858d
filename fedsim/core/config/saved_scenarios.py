"""Turn off newer validation and parsing rules while fedsim reads the scenario of a run that has already started."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_accepted: ContextVar[bool] = ContextVar("accepted", default=False)
_old_release: ContextVar[bool] = ContextVar("old_release", default=False)


@contextmanager
def loading_saved_scenario(*, old_release: bool = False) -> Iterator[None]:
    """Enter a context for loading an existing run's saved scenario, without validation rules added since then.

    This keeps old runs readable after an upgrade of fedsim. Set `old_release` if the run started in release 0.1 or 0.2;
    its input files are then parsed as that release parsed them.
    """
    token, old_token = _accepted.set(True), _old_release.set(old_release or _old_release.get())
    try:
        yield
    finally:
        _old_release.reset(old_token)
        _accepted.reset(token)


def is_loading_saved_scenario() -> bool:
    """Return whether the scenario being read was saved by an existing run, rather than written for a new one.

    Validation rules that newer releases added are then skipped, so that old runs can still be opened and resumed.
    """
    return _accepted.get()


def is_loading_run_from_old_release() -> bool:
    """Return whether the run being loaded was started by fedsim 0.1 or 0.2.

    Its scenario and input files must then be parsed as that release parsed them.
    """
    return _old_release.get()
