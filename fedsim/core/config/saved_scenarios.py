"""Turn off newer validation and parsing rules while fedsim reads the scenario of a run that has already started.

The format of the run folder tells which release began a run: 1 is release 0.1 or 0.2, 2 is 0.3, 3 is 0.4, and so on.
The recorded version does not, because 0.3 calls itself 0.2.0.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_accepted: ContextVar[bool] = ContextVar("accepted", default=False)
_first_format: ContextVar[int | None] = ContextVar("first_format", default=None)


@contextmanager
def loading_saved_scenario(*, old_release: bool = False, first_format: int | None = None) -> Iterator[None]:
    """Skip the checks that newer releases added, so that a stored run stays readable.

    Input files are parsed as in the release that wrote `first_format`. `old_release` stands for format 1.
    """
    accepted = _accepted.set(True)
    began = _first_format.set(1 if old_release else first_format or _first_format.get())
    try:
        yield
    finally:
        _first_format.reset(began)
        _accepted.reset(accepted)


def is_loading_saved_scenario() -> bool:
    """Return whether the scenario being read belongs to an existing run."""
    return _accepted.get()


def get_first_format() -> int | None:
    """Return the format in which the stored run that is being loaded began, or None if there is no such run."""
    return _first_format.get()


def began_before_format(version: int) -> bool:
    """Return whether a stored run is being loaded that began before this format of the run folder."""
    first = _first_format.get()
    return first is not None and first < version


def is_loading_run_from_old_release() -> bool:
    """Return whether the run being loaded was started by fedsim 0.1 or 0.2."""
    return began_before_format(2)
