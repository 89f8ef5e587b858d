"""Read and write the schedule of an asynchronous server as an .npz file.

A job is one client's training from one model version. The following arrays have one entry per job. Finished jobs come
first, ordered by server step.

- `number`, `client`, `version`, `repeat` (int64) and `start_s`, `end_s` (float64): the attributes of `TrainingJob`.
- `loss`: 0 for none, 1 for a crash, 2 for a lost message, and 3 for a missed deadline.
- `step`: the server step before which the job ended, from 1; 0 if it is still running after the last step.
- `used`: 1 if the update entered the buffer of that step, else 0.
- `local_steps`: only with partial work, the steps that the client took.

It also has `step_s`, the simulated time of each step, and the scalars `clients`, `hash` and `format`.
"""

from __future__ import annotations

import zipfile
import zlib
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.participation.buffered.arrival_schedule import (
    DROP_REASONS,
    ServerStep,
    TrainingJob,
    UpdateArrivalSchedule,
    hash_arrival_schedule,
    list_steps_of_jobs,
)
from fedsim.participation.buffered.recorded_schedule import RecordedAsyncSchedule
from fedsim.participation.schedules.file import write_npz_atomically

ARRIVALS_FORMAT = VersionedFormat("schedule of arrivals")
COLUMNS = (*TrainingJob._fields[:-1], "step", "used")
TIME_COLUMNS = ("start_s", "end_s", "step_s")


def write_arrival_schedule(path: str | Path, schedule: UpdateArrivalSchedule, rounds: int) -> str:
    """Write the first `rounds` steps of an asynchronous server's schedule to a file, and return their hash."""
    steps = tuple(islice(schedule.steps(), rounds))
    rows = [(job, step.number, 1) for step in steps for job in step.arrived]
    rows += [(job, step.number, 0) for step in steps for job in step.dropped]
    rows.sort(key=lambda row: row[1])
    finished = {job.number for job, _, _ in rows}
    rows += [(job, 0, 0) for step in steps for job in step.dispatched if job.number not in finished]
    table = [(*job[:-2], DROP_REASONS.index(job.loss), step, used) for job, step, used in rows]
    arrays: dict[str, Any] = {
        name: np.array([row[column] for row in table], np.float64 if name in TIME_COLUMNS else np.int64)
        for column, name in enumerate(COLUMNS)
    }
    if (local_steps := list_steps_of_jobs(tuple(job for job, _, _ in rows))) is not None:
        arrays["local_steps"] = local_steps
    digest = hash_arrival_schedule(RecordedAsyncSchedule(schedule.num_clients, steps, str(path)), rounds).hexdigest()
    arrays |= {"step_s": np.array([step.time_s for step in steps]), "clients": np.int64(schedule.num_clients)}
    write_npz_atomically(Path(path), arrays | {"hash": np.str_(digest), KEY: np.int64(ARRIVALS_FORMAT.version)})
    return digest


def read_arrival_schedule(path: Path, num_clients: int) -> RecordedAsyncSchedule:
    """Read an asynchronous server's schedule from a file. Raise ScenarioError if it is unreadable or invalid."""
    try:
        with zipfile.ZipFile(path) as archive:
            names = [name.removesuffix(".npy") for name in archive.namelist()]
            arrays = {name: np.lib.format.read_array(archive.open(f"{name}.npy"), allow_pickle=False) for name in names}
        ARRIVALS_FORMAT.check_version(int(arrays.get(KEY, 1)), path)
        if "matrix" in arrays:
            raise ScenarioError(f"{path}: is the schedule of a synchronous run; use it as `participation.file`")
        if int(arrays["clients"]) != num_clients:
            raise ScenarioError(
                f"{path}: was written for {int(arrays['clients'])} clients, but the scenario has {num_clients}"
            )
        schedule = RecordedAsyncSchedule(num_clients, _build_server_steps(arrays, num_clients), "server.file")
        if hash_arrival_schedule(schedule, len(schedule.recorded_steps)).hexdigest() != str(arrays["hash"]):
            raise ValueError("the recorded client arrivals do not match the hash stored in the file")
    except OSError as error:
        raise ScenarioError(f"{path}: cannot be read: {error.strerror or error}") from None
    except KeyError as error:
        raise ScenarioError(f"{path}: is not a schedule of a buffered server: it lacks the array {error}") from None
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, TypeError, ValueError) as error:
        raise ScenarioError(f"{path}: truncated, corrupted or not a schedule file: {error}") from None
    return schedule


def _build_server_steps(arrays: dict[str, npt.NDArray[Any]], num_clients: int) -> tuple[ServerStep, ...]:
    """Rebuild an asynchronous server's aggregation steps from the arrays in a saved schedule file.

    Raise ValueError if the arrays are inconsistent.
    """
    for name in (*COLUMNS, "step_s", *arrays.keys() & {"local_steps"}):
        column = arrays[name]
        if column.ndim != 1 or column.dtype.kind != ("f" if name in TIME_COLUMNS else "i") or not (column >= 0).all():
            raise ValueError(
                f"the schedule's array {name} is not a list of non-negative "
                f"{'times' if name in TIME_COLUMNS else 'integers'}"
            )
    times = arrays["step_s"].tolist()
    if len(np.unique(arrays["number"])) < len(arrays["number"]):
        raise ValueError("two training jobs in the file have the same job number")
    dispatched, arrived, dropped = ([list[TrainingJob]() for _ in times] for _ in range(3))
    local_steps = arrays["local_steps"].tolist() if "local_steps" in arrays else [None] * len(arrays["number"])
    for *values, loss, step, used, taken in zip(*(arrays[name].tolist() for name in COLUMNS), local_steps, strict=True):
        job = TrainingJob._make([*values, DROP_REASONS[min(loss, len(DROP_REASONS) - 1)], taken])
        if job.client >= num_clients or step > len(times) or job.version >= (step or len(times)) or (used and loss):
            raise ValueError(f"job {job.number} (client {job.client}, version {job.version}, step {step}) is invalid")
        dispatched[job.version].append(job)
        if step:
            (arrived if used else dropped)[step - 1].append(job)
    return tuple(
        ServerStep(k + 1, time_s, tuple(sorted(dispatched[k])), tuple(arrived[k]), tuple(dropped[k]))
        for k, time_s in enumerate(times)
    )
