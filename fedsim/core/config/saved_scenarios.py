"""Turn off newer validation and parsing rules while fedsim reads the scenario of a run that has already started."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_accepted: ContextVar[bool] = ContextVar("accepted", default=False)
_old_release: ContextVar[bool] = ContextVar("old_release", default=False)


@contextmanager
def loading_saved_scenario(*, old_release: bool = False) -> Iterator[None]:
    """Return a context manager for loading the scenario that an existing run saved.

    Inside the context, fedsim skips the validation checks that newer releases added, so that old runs stay readable.
    Pass `old_release=True` for a run that was started by fedsim 0.1 or 0.2. The run's input files are then parsed in
    the same way as in that release.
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
