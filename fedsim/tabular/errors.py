"""The errors that are raised when a table file cannot be read."""

from __future__ import annotations

from pathlib import Path

from fedsim.core import Problem, ScenarioError

MAX_REPORTED_LINES = 20
"""The maximum number of invalid lines that an error message lists."""


class ReadError(ScenarioError):
    """A table file cannot be read. `option` names the setting that resolves the problem, if there is one."""

    def __init__(self, path: Path, message: str, line: int = 0, option: str | None = None) -> None:
        super().__init__([Problem(str(path), line, 1 if line else 0, "", message)])
        self.path = path
        self.message = message
        self.line = line
        self.option = option

    def __reduce__(self) -> tuple[type[ReadError], tuple[Path, str, int, str | None]]:
        return ReadError, (self.path, self.message, self.line, self.option)


def raise_if_file_has_problems(path: Path, problems: list[Problem]) -> None:
    """Raise a ScenarioError that lists the first problems in a file, sorted by line. Do nothing if there are none."""
    if not problems:
        return
    ordered = sorted(problems, key=lambda problem: (problem.line, problem.column))
    if len(ordered) > MAX_REPORTED_LINES:
        rest = Problem(
            str(path), ordered[MAX_REPORTED_LINES].line, 1, "", f"... and {len(ordered) - MAX_REPORTED_LINES} more"
        )
        ordered = [*ordered[:MAX_REPORTED_LINES], rest]
    raise ScenarioError(ordered)
