"""Turn off newer validation and parsing rules while fedsim reads the scenario of a run that has already started."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_accepted: ContextVar[bool] = ContextVar("accepted", default=False)
_old_release: ContextVar[bool] = ContextVar("old_release", default=False)


@contextmanager
def accepting_stored_input(*, old_release: bool = False) -> Iterator[None]:
    """Skip newer validation rules inside this block, because the input belongs to a run that has already started.

    `old_release` means that the run started in release 0.1 or 0.2, whose way of reading files then applies.
    """
    token, old_token = _accepted.set(True), _old_release.set(old_release or _old_release.get())
    try:
        yield
    finally:
        _old_release.reset(old_token)
        _accepted.reset(token)


def is_stored_input() -> bool:
    """Return whether the scenario being read belongs to a run that has already started, so newer checks are off."""
    return _accepted.get()


def began_in_old_release() -> bool:
    """Return whether the input belongs to a run started in release 0.1 or 0.2, whose parsing rules still apply."""
    return _old_release.get()
