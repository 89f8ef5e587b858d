"""Exchange a run's files between its folder on a study's driver and a worker on another machine.

`checkpoints` is the driver's folder for what the worker has in its own `checkpoints/`.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Container, Mapping
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from fedsim.core.run_files import (
    CHECKPOINT_FOLDER,
    CODE_FOLDER,
    ERROR_LOG,
    HIDDEN_EVENT_LOG,
    LOCK_FILE,
    MEMORY_FOLDER,
    METADATA_FILE,
    OPTIONAL_FILES,
    RUN_OUTPUT_NAMES,
    SCENARIO_FILE,
    SPOOL_FILE,
    SUMMARY_FILE,
)
from fedsim.metrics.output_paths import OriginalRunPaths
from fedsim.metrics.passwords import hide_passwords
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.checksums import CHECKSUMS_KEY, compute_file_checksums
from fedsim.run_folder.formats.event_log import locate_file
from fedsim.run_folder.formats.summary import write_summary
from fedsim.run_folder.metadata import keep_passwords
from fedsim.run_folder.user_files import require_free_names
from fedsim.scenario import Scenario, dump, to_mapping
from fedsim.scenario.plugins import collect_plugin_sources
from fedsim.scenario.serialization import hide_scenario_passwords
from fedsim.system.files import TEMPORARY_SUFFIX, atomic_write
from fedsim.system.owned_files import write_outputs

DRIVER_SECTIONS = ("engine", "metrics", "checkpoint", "folder")
"""The sections in which the worker's scenario differs. The scenario hash is the same."""
DRIVER_OUTPUTS = (LOCK_FILE, HIDDEN_EVENT_LOG, MEMORY_FOLDER, "spool", "tensorboard", "wandb")
"""The beginnings of the names in a run folder that stay on the driver."""
_STAGED_SUMMARY = f".{SUMMARY_FILE}{TEMPORARY_SUFFIX}"
SentFiles = Mapping[str, bytes | None]
"""A worker's files by name. None stands for one that it has sent before."""


@dataclass(frozen=True)
class RunReport:
    """The state of a run's folder.

    Attributes
    ----------
    files : the contents by relative path. None stands for a checkpoint's file that an earlier report has brought.
    events : the lines of the run's spool, from the byte `events_start` on.
    """

    files: Mapping[str, bytes | None]
    events: bytes
    events_start: int
    status: str = "interrupted"
    exit_code: int = 0
    error: str = ""


class ReportReader:
    """Reads a run's folder. A later call leaves out the events and checkpoints that an earlier one has read."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._events_end = 0
        self._checkpoint_files: set[str] = set()

    def read(self) -> RunReport:
        """Return what the driver needs to bring its folder up to date."""
        files: dict[str, bytes | None] = {}
        for path in self._folder.rglob("*"):
            name = path.relative_to(self._folder).as_posix()
            if path.is_file() and name.partition("/")[0] not in (LOCK_FILE, MEMORY_FOLDER, SPOOL_FILE):
                files[name] = None if name in self._checkpoint_files else path.read_bytes()
        self._checkpoint_files = {name for name in files if name.startswith(f"{CHECKPOINT_FOLDER}/")}
        events = b""
        with suppress(FileNotFoundError), open(self._folder / SPOOL_FILE, "rb") as spool:
            spool.seek(self._events_end)
            events = spool.read()
        # Another thread may be writing the last line.
        report = RunReport(files, events[: events.rfind(b"\n") + 1], self._events_end)
        self._events_end += len(report.events)
        return report


def read_for_worker(folder: Path, checkpoints: Path, worker_scenario: Scenario) -> dict[str, bytes]:
    """Return the files from which a worker continues the run."""
    files = {name: path.read_bytes() for name, path in _list_files(folder, checkpoints).items()}
    if SUMMARY_FILE in files:
        files[SUMMARY_FILE] = hide_passwords(files[SUMMARY_FILE].decode(errors="replace")).encode()
        if checkpoints != folder / CHECKPOINT_FOLDER:
            files[SUMMARY_FILE] = _add_checkpoint_checksums(files)
    return files | _replace_sections(files, worker_scenario)


def _add_checkpoint_checksums(files: Mapping[str, bytes]) -> bytes:
    """Return the summary with the checkpoints from `checkpoint.path`, lest the worker take them for a user's."""
    with suppress(ValueError, LookupError, TypeError, AssertionError), TemporaryDirectory(prefix="fedsim-") as folder:
        summary = json.loads(files[SUMMARY_FILE])
        for name, content in files.items():
            if name.startswith(f"{CHECKPOINT_FOLDER}/"):
                summary[CHECKSUMS_KEY][name] = sha256(content).hexdigest()
        path = Path(folder, SUMMARY_FILE)
        write_summary(path, summary)
        return path.read_bytes()
    return files[SUMMARY_FILE]


def get_sent_run_id(received: SentFiles) -> str:
    """Return the id of the run that a worker's files belong to."""
    return str(json.loads(received[METADATA_FILE] or "")["run"])


def write_from_worker(
    folder: Path, checkpoints: Path, received: SentFiles, scenario: Scenario, user_files: Container[str] = ()
) -> None:
    """Make the folder equal to the worker's, but for the summary and the driver's sections of the `scenario`."""
    files = {name: content for name, content in received.items() if content is not None and name != SUMMARY_FILE}
    files |= _replace_sections(files, scenario, began=OriginalRunPaths.read(folder))
    for name, source in collect_plugin_sources(scenario).items():
        if f"{CODE_FOLDER}/{name}" not in files and source.is_file():
            files[f"{CODE_FOLDER}/{name}"] = source.read_bytes()
    if ERROR_LOG in files or ERROR_LOG not in received:
        write_outputs(folder, {ERROR_LOG: files.pop(ERROR_LOG, None)})
    # The worker does not know the user's files, unless it got them to continue a run.
    taken = [name for name in OPTIONAL_FILES if name in user_files and name in files]
    require_free_names(folder, [name for name in taken if files[name] != (folder / name).read_bytes()], OPTIONAL_FILES)
    files = {name: content for name, content in files.items() if name not in user_files}
    # The scenario marks the folder as a run's, and a checkpoint needs the rounds before it.
    for name in sorted(files, key=lambda name: (name != SCENARIO_FILE, name.count("/"), name)):
        path = _locate(folder, checkpoints, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        atomic_write(path, files[name])
    keep_passwords(folder, scenario)
    for name, path in _list_files(folder, checkpoints).items():
        if name not in received and name not in files and name not in user_files and name != ERROR_LOG:
            path.unlink()
            for parent in path.parents[: name.count("/")]:
                with suppress(OSError):
                    parent.rmdir()


def save_sent_traceback(folder: Path, received: SentFiles) -> None:
    """Keep the traceback of a run that failed before it trained."""
    if folder.is_dir() and (traceback := received.get(ERROR_LOG)):
        write_outputs(folder, {ERROR_LOG: traceback})


def stage_summary(folder: Path, summary: Summary, user_files: Container[str] = ()) -> Summary:
    """Write the summary under a temporary name, with the checksums of the driver's files, and return it."""
    return write_summary(
        folder / _STAGED_SUMMARY, {**summary, CHECKSUMS_KEY: compute_file_checksums(folder, user_files)}
    )


def publish_summary(folder: Path) -> None:
    """Mark the run as ended."""
    os.replace(folder / _STAGED_SUMMARY, folder / SUMMARY_FILE)


def _locate(folder: Path, checkpoints: Path, name: str) -> Path:
    top, _, rest = name.partition("/")
    return checkpoints / rest if top == CHECKPOINT_FOLDER else locate_file(folder, name)


def _list_files(folder: Path, checkpoints: Path) -> dict[str, Path]:
    """Return the stored files that a worker has written, by their names in its folder."""
    files: dict[str, Path] = {}
    for name in RUN_OUTPUT_NAMES:
        if not name.startswith(DRIVER_OUTPUTS):
            top = _locate(folder, checkpoints, name)
            paths = filter(Path.is_file, (top, *top.rglob("*")))
            files |= {(name / path.relative_to(top)).as_posix(): path for path in paths}
    return files


def _replace_sections(files: Mapping[str, bytes], scenario: Scenario, **changes: Any) -> dict[str, bytes]:
    """Return a run's two records of its scenario with the `DRIVER_SECTIONS` of `scenario`.

    The other sections stay as they are, because an earlier release may have written them.
    """
    metadata = json.loads(files[METADATA_FILE]) | changes
    sections = to_mapping(hide_scenario_passwords(scenario))
    metadata["scenario"] |= {key: value for key, value in sections.items() if key in DRIVER_SECTIONS}
    text = replace_yaml_sections(files[SCENARIO_FILE].decode(errors="replace"), scenario)
    return {SCENARIO_FILE: text.encode(), METADATA_FILE: json.dumps(metadata, indent=1).encode()}


def replace_yaml_sections(text: str, scenario: Scenario) -> str:
    """Return a scenario's text with the `DRIVER_SECTIONS` of `scenario`."""
    section = re.compile(rf"^({'|'.join(DRIVER_SECTIONS)}):.*\n(?: .*\n|\n)*", re.MULTILINE)
    new = {match[1]: match[0] for match in section.finditer(dump(hide_scenario_passwords(scenario)))}
    text = section.sub(lambda match: new.pop(match[1], ""), text)
    return text + "".join(new.values())
