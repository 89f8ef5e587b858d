"""Randomness in user code: seed the global generators while it runs, and reject unseeded generators.

`numpy.random.default_rng()` and `random.Random()` without a seed, and `torch.seed()`, raise an error that names the
user's line. To detect them, the functions through which these libraries get entropy are wrapped once, when user code
first runs. The wrappers act only inside `rejecting_unseeded_generators` and only on calls made directly by user code.
Direct use of `os.urandom`, and `seed()` on a user's own `torch.Generator`, are not detected.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from threading import RLock
from types import FrameType
from typing import Any

import numpy as np

from fedsim.plugins.source_files import is_library_file

ENTROPY = "randbits"
"""The function through which NumPy's generators get entropy from the operating system."""

_is_rejecting: ContextVar[bool] = ContextVar("watching", default=False)
_replaced: set[tuple[str, Any]] = set()
_generator_lock = RLock()


class UnseededError(RuntimeError):
    """User code created or seeded a random generator without giving a seed."""


@contextmanager
def rejecting_unseeded_generators() -> Iterator[None]:
    """Raise an error if user code creates a random generator without a seed inside this block.

    Raises
    ------
    UnseededError : at the user's line that creates the generator.
    """
    _install_unseeded_generator_checks()
    token = _is_rejecting.set(True)
    try:
        yield
    finally:
        _is_rejecting.reset(token)


@contextmanager
def restoring_global_generators() -> Iterator[None]:
    """Restore the global generators of `random`, NumPy and PyTorch (if it is loaded) after this block.

    The block holds a lock, because the generators belong to the process and another thread may be evaluating.
    """
    with _generator_lock:
        python = random.getstate()
        legacy = np.random.get_state()  # noqa: NPY002
        torch = sys.modules.get("torch")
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
def seeding_global_generators(*key: int) -> Iterator[None]:
    """Seed the global random generators with the integers `key` inside this block, and restore them afterward."""
    number = int(np.random.SeedSequence(key).generate_state(1)[0])
    with restoring_global_generators():
        seed_global_random_generators(number)
        yield


def seed_global_random_generators(number: int) -> None:
    """Seed the global random generators of Python, NumPy and PyTorch with a number below 2**63.

    Call this only inside a `restoring_global_generators` block, which restores their previous states afterward.
    """
    random.seed(number)
    np.random.seed(number % 2**32)  # noqa: NPY002 - user code draws from the global generator
    if (generator := getattr(sys.modules.get("torch"), "default_generator", None)) is not None:
        generator.manual_seed(number)


def get_random_generator_states() -> tuple[Any, ...]:
    """Return the states of the global random generators of Python, NumPy and PyTorch.

    Comparing the states before and after a call shows whether the call drew random numbers.
    """
    legacy: Any = np.random.get_state()  # noqa: NPY002
    generator = getattr(sys.modules.get("torch"), "default_generator", None)
    torch_state = None if generator is None else generator.get_state().numpy().tobytes()
    return random.getstate(), legacy[1].tobytes(), legacy[2:], torch_state


def holds_random_generator_lock() -> bool:
    """Return whether this thread holds the lock on the global random generators, so that other threads must wait."""
    return bool(_generator_lock._is_owned())  # type: ignore[attr-defined]


def _install_unseeded_generator_checks() -> None:
    """Patch the seeding functions of random generators, so that they can raise an error if a plugin gives no seed."""
    torch: Any = sys.modules.get("torch")
    targets: list[tuple[Any, str, Callable[[Any], Any]]] = [
        (random.Random, "seed", _make_seed_method_require_seed),
        (random, "seed", lambda bound: bound.__self__.seed),  # rebind it to the wrapped method
        (
            np.random.bit_generator,
            ENTROPY,
            partial(_make_entropy_source_reject_unseeded, what="a numpy generator without a seed"),
        ),
    ]
    if hasattr(torch, "seed"):
        targets += [
            (holder, "seed", partial(_make_entropy_source_reject_unseeded, what="torch.seed()"))
            for holder in (torch, torch.random)
        ]
    for holder, name, wrap in targets:
        if (name, holder) not in _replaced:
            _replaced.add((name, holder))
            setattr(holder, name, wrap(getattr(holder, name)))


def _make_seed_method_require_seed(seed: Any) -> Any:
    def guarded_seed(self: random.Random, a: Any = None, version: int = 2) -> None:
        if a is None and _is_rejecting.get() and _is_unseeded_user_code(sys._getframe(1)):
            raise UnseededError(_format_missing_seed_error("Python's random without a seed"))
        seed(self, a, version)

    return guarded_seed


def _make_entropy_source_reject_unseeded(get_entropy: Any, what: str) -> Any:
    def guarded_source(*args: Any) -> Any:
        if _is_rejecting.get() and _is_unseeded_user_code(sys._getframe(1)):
            raise UnseededError(_format_missing_seed_error(what))
        return get_entropy(*args)

    return guarded_source


def _is_unseeded_user_code(frame: FrameType) -> bool:
    """Return whether the stack frame that is creating a random generator is user code that passed no seed."""
    if frame.f_back and frame.f_code is random.Random.__init__.__code__:
        frame = frame.f_back
    file = frame.f_code.co_filename
    if is_library_file(file):
        return False
    call: Any = inspect.getframeinfo(frame).positions
    text = ast.get_source_segment("".join(linecache.getlines(file)), call) or ""
    seed = _find_late_seed(text)
    # A call may have effects, so it is not repeated.
    if seed is None or any(isinstance(node, ast.Call | ast.Starred) for node in ast.walk(seed)):
        return seed is None
    return eval(ast.unparse(seed), frame.f_globals, frame.f_locals) is None


def _find_late_seed(text: str) -> ast.expr | None:
    """Return the argument of `Philox(key=1)` or `RandomState(1)`, which read entropy before they use their seed."""
    match ast.parse(f"({text})", mode="eval").body:
        case ast.Call(func=function, args=positional, keywords=keywords):
            named = {keyword.arg: keyword.value for keyword in keywords}
            if ast.unparse(function).endswith("RandomState"):
                return next(iter(positional), named.get("seed"))
            return named.get("key")
    return None


def _format_missing_seed_error(what: str) -> str:
    return f"{what} is not reproducible; give it a seed, or use the generator that fedsim passes to your code"
