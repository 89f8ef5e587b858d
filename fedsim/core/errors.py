"""fedsim's exceptions, each with the exit code that the command line returns."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from fedsim.core.addresses import hide_known_secrets


class FedsimError(Exception):
    """Base class of fedsim's errors. The command line prints the message and exits with `exit_code`.

    Examples
    --------
    >>> try:
    ...     raise DiskError("the disk is full")
    ... except FedsimError as error:
    ...     print(error, error.exit_code)
    the disk is full 8
    """

    exit_code = 1
    details = ""
    """The full traceback if user code raised the error. It is saved in the run folder."""

    def __str__(self) -> str:
        return hide_known_secrets(super().__str__())


@dataclass(frozen=True)
class Problem:
    """One error in a scenario file, with its location, key and message.

    Attributes
    ----------
    file, line, column : where the wrong value is written. Lines and columns count from 1.
    key : the dotted scenario key, or an empty string if the error concerns no single key.
    message : what is wrong, and how to fix it.

    Examples
    --------
    >>> print(Problem("s.yaml", 3, 7, "client.lr", "must be at least 0, got -1"))
    s.yaml:3:7: client.lr: must be at least 0, got -1

    For a value from the command line, `file` is the option as it was typed, `line` is its position among the options of
    that kind, and `column` is 0.

    >>> print(Problem("--set client.lr=-1", 1, 0, "client.lr", "must be at least 0, got -1"))
    --set client.lr=-1: client.lr: must be at least 0, got -1
    """

    file: str
    line: int
    column: int
    key: str
    message: str

    def __str__(self) -> str:
        location = f"{self.file}:{self.line}:{self.column}" if self.column else self.file
        text = f"{location}: {self.key}: {self.message}" if self.key else f"{location}: {self.message}"
        # One line, even if the message quotes multiline input.
        return hide_known_secrets(" ".join(text.splitlines()))


class ScenarioError(FedsimError):
    """The scenario, one of its input files, or an option is invalid (exit code 2).

    Attributes
    ----------
    problems : every `Problem` found. Empty if the error was created from a plain message.

    Examples
    --------
    >>> ScenarioError([Problem("s.yaml", 2, 9, "rounds", "must be at least 1, got 0")]).problems[0].key
    'rounds'
    """

    exit_code = 2

    def __init__(self, problems: Sequence[Problem] | str) -> None:
        self.problems: tuple[Problem, ...] = () if isinstance(problems, str) else tuple(problems)
        super().__init__(problems if isinstance(problems, str) else "\n".join(map(str, problems)))


def raise_first_problem(section: str, problems: Iterable[tuple[str, str]]) -> None:
    """Raise a ScenarioError for the first (key, message) of a section's problems, if there is any."""
    if problem := next(iter(problems), None):
        key, message = problem
        raise ScenarioError(f"{section}.{key}: {message}")


@contextmanager
def naming_likely_cause(section: str, problems: Sequence[tuple[str, str]]) -> Iterator[None]:
    """Replace a ScenarioError by the first (key, message) of a section's problems, from which it may only follow."""
    try:
        yield
    except ScenarioError:
        raise_first_problem(section, problems)
        raise


class InputsChangedError(ScenarioError):
    """An input file has changed since the run was planned or started."""


class ClientError(FedsimError):
    """A client raised an error or returned an invalid result, and the scenario has `on_client_error: fail`.

    >>> ClientError.exit_code
    3
    """

    exit_code = 3


class CapacityError(FedsimError):
    """The run needs more memory, CPUs or GPUs than this machine or cluster has.

    >>> CapacityError.exit_code
    4
    """

    exit_code = 4


class ClusterLostError(FedsimError):
    """The Ray cluster is unreachable, or a worker died and no retries are left.

    >>> ClusterLostError.exit_code
    5
    """

    exit_code = 5


class NonFiniteError(FedsimError):
    """A client's update or the global model contains NaN or infinity, usually because training diverged.

    >>> NonFiniteError.exit_code
    6
    """

    exit_code = 6


class NoCheckpointError(FedsimError):
    """The run cannot be resumed, because it has no valid checkpoint.

    >>> NoCheckpointError.exit_code
    7
    """

    exit_code = 7


class DiskError(FedsimError):
    """The disk is full or a folder is not writable.

    >>> DiskError.exit_code
    8
    """

    exit_code = 8


class LockedError(FedsimError):
    """Another process is writing to the same run folder.

    >>> LockedError.exit_code
    10
    """

    exit_code = 10


class HostLostError(ClusterLostError):
    """A worker process died, and the state that it stored for its clients was lost.

    Without that state, fedsim cannot simply repeat these clients' training on another worker.
    """
