"""Chance in foreign code: global generators are keyed while it runs, and what asks the system is refused.

`numpy.random.default_rng()` and `random.Random()` without a seed and `torch.seed()` are told with the user's own line.
The functions by which the libraries ask are replaced once, when foreign code first runs, and pass everything on unless
foreign code is running in this context and one of its own lines asks. What draws from `os.urandom` by itself, or calls
`seed()` of a torch generator of its own, is not seen.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import random
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from threading import RLock
from types import FrameType
from typing import Any

import numpy as np

from fedsim.plugins.source_files import is_library

ENTROPY = "randbits"
"""The function by which numpy's generators ask the system, in their module."""

_watching: ContextVar[bool] = ContextVar("watching", default=False)
_replaced: set[tuple[str, Any]] = set()
_one_at_a_time = RLock()


class UnseededError(RuntimeError):
    """Code asked the system for chance."""


@contextmanager
def no_unseeded() -> Iterator[None]:
    """Refuse, inside this block, what would take chance from the system.

    Raises
    ------
    UnseededError : where it is asked for.
    """
    _install()
    token = _watching.set(True)
    try:
        yield
    finally:
        _watching.reset(token)


@contextmanager
def lent() -> Iterator[None]:
    """Put the global generators of `random`, numpy and torch, where it is loaded, back behind this block.

    They belong to the process, in which an evaluation may go on in another thread: one block at a time has them.
    """
    with _one_at_a_time:
        python, legacy, torch = random.getstate(), np.random.get_state(), sys.modules.get("torch")  # noqa: NPY002
        generator = getattr(torch, "default_generator", None)
        state = None if generator is None else generator.get_state()
        try:
            yield
        finally:
            random.setstate(python)
            np.random.set_state(legacy)  # noqa: NPY002
            if generator is not None:
                generator.set_state(state)


@contextmanager
def keyed(*key: int) -> Iterator[None]:
    """Set the global generators to a key for a block."""
    number = int(np.random.SeedSequence(key).generate_state(1)[0])
    with lent():
        random.seed(number)
        np.random.seed(number)  # noqa: NPY002 - it is the foreign code's generator, not ours
        if (generator := getattr(sys.modules.get("torch"), "default_generator", None)) is not None:
            generator.manual_seed(number)
        yield


def _install() -> None:
    """Replace what is not replaced yet; torch only where it has been imported."""
    torch: Any = sys.modules.get("torch")
    places: list[tuple[Any, str, Callable[[Any], Any]]] = [
        (random.Random, "seed", _seeding),
        (random, "seed", lambda bound: bound.__self__.seed),  # it is bound to the method that was there before
        (np.random.bit_generator, ENTROPY, partial(_asking, what="a numpy generator without a seed")),
    ]
    if hasattr(torch, "seed"):
        places += [(holder, "seed", partial(_asking, what="torch.seed()")) for holder in (torch, torch.random)]
    for holder, name, watched in places:
        if (name, holder) not in _replaced:
            _replaced.add((name, holder))
            setattr(holder, name, watched(getattr(holder, name)))


def _seeding(seed: Any) -> Any:
    def seeding(self: random.Random, a: Any = None, version: int = 2) -> None:
        if a is None and _watching.get() and _foreign(sys._getframe(1)):
            raise UnseededError(_text("Python's random without a seed"))
        seed(self, a, version)

    return seeding


def _asking(ask: Any, what: str) -> Any:
    def asking(*given: Any) -> Any:
        if _watching.get() and _foreign(sys._getframe(1)):
            raise UnseededError(_text(what))
        return ask(*given)

    return asking


def _foreign(frame: FrameType) -> bool:
    """Return whether code that is no library's asks; numpy's Philox asks even when it is given a key."""
    if frame.f_back and frame.f_code is random.Random.__init__.__code__:
        frame = frame.f_back
    file = frame.f_code.co_filename
    if is_library(file):
        return False
    call: Any = inspect.getframeinfo(frame).positions
    text = ast.get_source_segment("".join(linecache.getlines(file)), call) or ""
    return not re.search(r"\bkey\b", text)


def _text(what: str) -> str:
    return f"{what} gives other numbers every time; give it a seed, or use the generator that you were given"
