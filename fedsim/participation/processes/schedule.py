"""Replay a fixed list of participants for each round, from the scenario or from a file of `fedsim schedule`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core import EnvironmentInfo, ParticipationProcess, ScenarioError
from fedsim.core.client_names import ClientIds
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.contracts import Ids, Vector
from fedsim.core.errors import raise_first_problem
from fedsim.participation.config import Participation
from fedsim.participation.schedules.file import SavedSchedule, read_schedule


@dataclass(frozen=True, eq=False)
class CohortListReplayProcess:
    """Replays a list that gives the participants of each round, and starts again after its last round."""

    num_clients: int
    cohorts: tuple[Ids, ...]
    probabilities: Vector | None = None

    def cohort(self, round: int) -> Ids:
        """Return the client IDs that the schedule lists for a round."""
        return self.cohorts[(round - 1) % len(self.cohorts)].copy()  # The caller may modify the array.


@dataclass(frozen=True, eq=False)
class CohortFileReplayProcess:
    """Replays the participants in a schedule file, and starts again after its last round. Rounds are read lazily."""

    saved: SavedSchedule
    probabilities: Vector | None = None

    @property
    def num_clients(self) -> int:
        """The total number of clients."""
        return self.saved.clients

    def cohort(self, round: int) -> Ids:
        """Read the IDs of a round's participants from the schedule file."""
        return np.flatnonzero(
            np.unpackbits(self.saved.get_round_participant_bitmask(round), count=self.num_clients)
        ).astype(np.int64)


@dataclass(frozen=True, kw_only=True)
class Schedule(Participation):
    """Replay a fixed list of participants for each round, given in the scenario or in a file. The list repeats."""

    kind: Literal["schedule"] = "schedule"
    cohorts: tuple[tuple[Annotated[int, Ge(0)], ...], ...] | None = None
    """One list of client IDs (counted from 0) for each round. An empty list is a round without participants."""
    file: InputPath | None = None
    """An .npz file with the participants of each round, as `fedsim schedule` writes it, or a table of 0 and 1 (or
    true and false) with a row for each client and a column for each round. Its first row may name the rounds, and its
    first column the clients. The path is relative to the scenario file."""
    client_ids: ClientIds | None = None
    """Whether `file` gives the data's client names, or positions from 0. By default, names are tried first."""
    encoding: str | None = field(default=None, repr=False)
    """The text encoding of `file`, such as cp1252 or utf-16, if it is not UTF-8."""
    known_probabilities: tuple[Annotated[float, Ge(0), Le(1)], ...] | None = field(default=None, repr=False)
    """What a strategy with `probabilities: known` reads, with one entry per client. It does not change who takes
    part. `fedsim explain` sets it for its shuffled schedules."""

    def build_unmodified_process(self, world: EnvironmentInfo) -> ParticipationProcess:
        """Build the process that replays the listed participants or the schedule file."""
        raise_first_problem("participation", self._check_known_probabilities(world))
        known = None if self.known_probabilities is None else np.array(self.known_probabilities, np.float64)
        if self.file is not None and self.cohorts is None:
            saved, problem = self._read_schedule_file(world)
            if saved is None:
                raise ScenarioError(f"participation.file: {problem}")
            return CohortFileReplayProcess(saved, known)
        self.raise_if_invalid(world)
        cohorts = tuple(np.sort(np.array(cohort, dtype=np.int64)) for cohort in self.cohorts or ())
        return CohortListReplayProcess(world.num_clients, cohorts, known)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the list of participants is missing, is empty or repeats a client."""
        if (self.cohorts is None) == (self.file is None):
            yield "cohorts", "give either `cohorts` (the client IDs of each round) or `file`, but not both"
        if self.cohorts is not None and not self.cohorts:
            yield "cohorts", "needs at least one cohort (an empty round is written [])"
        for index, cohort in enumerate(self.cohorts or ()):
            if len(set(cohort)) < len(cohort):
                yield f"cohorts.{index}", f"names a client twice: {list(cohort)}"

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if a fixed participation schedule names unknown clients or has an invalid file."""
        for index, cohort in enumerate(self.cohorts or ()):
            if unknown := [c for c in cohort if not 0 <= c < world.num_clients]:
                allowed = f"clients are numbered 0 to {world.num_clients - 1}"
                yield f"cohorts.{index}", f"client {min(unknown)} does not exist ({allowed})"
        if self.file is not None:
            _, problem = self._read_schedule_file(world)
            yield from (("file", line) for line in (problem or "").splitlines())
        yield from self._check_known_probabilities(world)

    def _check_known_probabilities(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        if self.known_probabilities is not None and (count := len(self.known_probabilities)) != world.num_clients:
            yield "known_probabilities", f"has {count} entries for {world.num_clients} clients; give one per client"

    def explain_no_participants(self, world: EnvironmentInfo, rounds: int) -> str | None:
        """Return a reason if the schedule lists no client in the first `rounds` rounds, and None otherwise."""
        if self.cohorts is not None:
            empty = not any(self.cohorts[:rounds])
        else:
            saved, _ = self._read_schedule_file(world)
            empty = saved is not None and not saved.matrix[:rounds].any()
        return "every listed cohort is empty" if empty else None

    def _read_schedule_file(self, world: EnvironmentInfo) -> tuple[SavedSchedule | None, str | None]:
        """Read the file that lists each round's participants. Return (schedule, None), or (None, error message)."""
        path = resolve_path(str(self.file), world.folder)
        try:
            saved = read_schedule(path, world, self.client_ids, self.encoding)
        except ScenarioError as error:
            return None, str(error)
        if saved.clients != world.num_clients:
            return None, f"{path}: was written for {saved.clients} clients, but the scenario has {world.num_clients}"
        return saved, None
