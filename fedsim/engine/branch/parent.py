"""Get the checkpoint from which a branch begins, without writing to its parent's folder."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from fedsim.backends.host_checks import require_library
from fedsim.core import NoCheckpointError, ScenarioError
from fedsim.core.run_files import CHECKPOINT_FOLDER, ROUNDS_FILE
from fedsim.core.strategy_traits import read_traits
from fedsim.engine.branch.point import require_start
from fedsim.engine.checkpoint.location import locate_checkpoints
from fedsim.engine.checkpoint.storage import (
    VerifiedCheckpoint,
    find_newest_checkpoint,
    format_checkpoint_folder_name,
    verify_checkpoint,
)
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.engine.run.continuation import refuse_to_continue
from fedsim.engine.run.folder import create_run_folder
from fedsim.engine.run.session import RunSession
from fedsim.metrics import MetricsConfig
from fedsim.run_folder.copies import copy_rounds
from fedsim.run_folder.formats.rounds import count_complete_rounds
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.run_folder.previous_run import PreviousRun, read_previous_run
from fedsim.run_folder.state import require_scenario
from fedsim.scenario import CheckpointConfig
from fedsim.scenario.sections import Engine
from fedsim.system.files import reporting_disk_errors
from fedsim.system.signals import get_stop_signals


@dataclass(frozen=True)
class Parent:
    """A stored run, and the round after which it can branch.

    Attributes
    ----------
    checkpoint : its last checkpoint, if it has one.
    params_sha256 : the hash of its model after `round` if a replay must lead there, and otherwise None.
    """

    folder: Path
    run: PreviousRun
    round: int
    checkpoint: VerifiedCheckpoint | None
    params_sha256: str | None = None

    @classmethod
    def read(cls, folder: Path, note: Callable[[str], None]) -> Parent:
        """Read a run folder. Raise ScenarioError or NoCheckpointError if no branch can begin from it."""
        require_scenario(folder)
        run = read_previous_run(folder)
        summary = read_summary(folder)
        if not run.scenario.strategy.resumable:
            text = f"the state of {read_traits(run.scenario.strategy).name} cannot be saved, so {folder} cannot branch"
            raise ScenarioError(f"strategy.name: {text}; start a new run from its weights with `model.init`")
        require_library(run.library, f"{folder} cannot branch, because this machine")
        end = summary.get("rounds", 0)
        usable = end - 1 if summary.get("status") == "diverged" else count_complete_rounds(folder)
        location = locate_checkpoints(run.scenario, folder, run.run_id)
        saved = find_newest_checkpoint(location, run.run_id, run.scenario_hash, note, usable + 1)
        require_start(run.branch, saved)
        last = 0 if saved is None else saved.round
        # The checkpoint of an old interruption, or of a branch's start, may lie far behind the run's end.
        is_periodic = run.scenario.checkpoint is not None and last > (run.branch.round if run.branch else 0)
        if not is_periodic and last < end <= usable and summary.get("params_sha256"):
            if run.metadata.began_in_earlier_release:
                reason = f"finds no checkpoint of round {end}, and cannot replay the rounds of another release"
                raise refuse_to_continue(run.metadata, reason)
            return cls(folder, run, end, saved, summary["params_sha256"])
        if saved is None:
            raise NoCheckpointError(
                f"{folder}: has no checkpoint, and no finite final model with all its rows in {ROUNDS_FILE}; "
                "finish the run with `fedsim resume`, or run it again with `checkpoint: {every: N}`"
            )
        return cls(folder, run, last, saved)

    def build_experiment(self, engine: Engine) -> Experiment:
        """Build the run for a replay on this engine, which reports to none of its databases and trackers."""
        scenario = replace(
            self.run.scenario,
            engine=replace(engine, nodes=self.run.scenario.engine.nodes),
            metrics=MetricsConfig(),
            checkpoint=CheckpointConfig(every=self.round),
        )
        with self.run.metadata.naming_its_release():
            return build_experiment(scenario, None, self.run.inputs, branch=self.run.branch, is_stored=True)

    def fetch_checkpoint(
        self, experiment: Experiment, scratch: Path, note: Callable[[str], None]
    ) -> VerifiedCheckpoint:
        """Return the checkpoint of `round` as a copy in `scratch`, since a running parent may remove its own."""
        copy = scratch / CHECKPOINT_FOLDER / format_checkpoint_folder_name(self.round)
        if self.checkpoint is None or self.checkpoint.round < self.round:
            note(f"{self.folder} has no checkpoint of round {self.round}, so it is replayed and its hash is checked")
            self._replay(experiment, scratch)
        elif isinstance(self.checkpoint.location, Path):
            with reporting_disk_errors(copy):
                shutil.copytree(self.checkpoint.location, copy)
        else:
            copy.mkdir(parents=True)
            self.checkpoint.location.download(copy)
        return verify_checkpoint(copy, self.run.run_id, self.run.scenario_hash)

    def _replay(self, experiment: Experiment, out: Path) -> None:
        folder = create_run_folder(out, "")
        try:
            copy_rounds(self.folder, out, self.round)
            summary = RunSession(
                experiment,
                folder,
                self.run.run_id,
                get_stop_signals(),
                restored_checkpoint=self.checkpoint,
                is_new=False,
                stop_after_round=self.round,
                hash=self.run.scenario_hash,
                mkl_branches=MklBranches.read(self.folder),
            ).run()
        finally:
            folder.release()
        if summary["params_sha256"] != self.params_sha256:
            raise NoCheckpointError(
                f"{self.folder}: the replay gave another model (the hash params_sha256 was {self.params_sha256}, is "
                f"{summary['params_sha256']}); branch with the parent's software and hardware, or run it again"
            )
