"""Errors in user code. Each is reported in one line, with the user's own file and line number."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import wraps
from typing import Any

from fedsim.core.errors import FedsimError, NonFiniteError
from fedsim.plugins.randomness import rejecting_unseeded_generators, seeding_global_generators
from fedsim.plugins.source_files import is_library_file


class InvalidPluginError(Exception):
    """A plugin cannot be used where the scenario names it. The message is for the user and gives the file and line."""


class PluginError(FedsimError):
    """User code raised an exception during a run, or returned an unusable value. `details` holds the traceback."""

    exit_code = 3
    kind = "raised"
    """The kind of client failure that this error is reported as; see `fedsim.core.messages.Failure`."""

    def __init__(self, text: str, details: str = "") -> None:
        self.details = details
        super().__init__(text)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self), self.details)


class PluginNonFiniteError(PluginError):
    """User code returned NaN or infinite values. fedsim treats this as a run whose training has diverged."""

    exit_code = NonFiniteError.exit_code
    kind = "non-finite"


def locate_error_in_user_code(error: BaseException) -> str:
    """Return FILE:LINE of the innermost user code in an error's traceback, or an empty string if there is none."""
    if isinstance(error, SyntaxError) and error.filename and not is_library_file(error.filename):
        return f"{error.filename}:{error.lineno or 1}"
    frames = [f for f in traceback.extract_tb(error.__traceback__) if not is_library_file(f.filename)]
    return f"{frames[-1].filename}:{frames[-1].lineno}" if frames else ""


def format_error(error: BaseException) -> str:
    """Format an error as one line: `FILE:LINE: Type: message`.

    >>> format_error(ValueError("no"))
    'ValueError: no'
    """
    location = locate_error_in_user_code(error)
    text = error.msg if isinstance(error, SyntaxError) else " ".join(str(error).split())
    summary = f"{type(error).__name__}: {text}" if text else type(error).__name__
    return f"{location}: {summary}" if location else summary


@contextmanager
def running_user_code(label: str, *key: int) -> Iterator[None]:
    """Run user code in a `with` block, and convert any exception that it raises to a PluginError.

    fedsim's own errors are not converted. To keep runs reproducible, the block rejects unseeded random generators.

    Parameters
    ----------
    label : the start of the error message.
    key : optional integers that seed the global random generators of Python, NumPy and PyTorch inside the block.
    """
    try:
        with rejecting_unseeded_generators(), seeding_global_generators(*key) if key else nullcontext():
            yield
    except FedsimError:
        raise
    except Exception as error:
        raise wrap_user_error(label, error) from error


def wrap_user_error(label: str, error: BaseException) -> PluginError:
    """Convert an exception of user code to a PluginError with a one-line message and the full traceback."""
    return PluginError(f"{label}: {format_error(error)}", "".join(traceback.format_exception(error)))


def wrap_user_method(method: Callable[..., Any], label: str) -> Callable[..., Any]:
    """Wrap a method of user code so that its exceptions are reported with the user's file and line."""

    @wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        with running_user_code(label):
            return method(*args, **kwargs)

    return wrapper
