"""Where the checkpoints of a run lie."""

from __future__ import annotations

from pathlib import Path

from fedsim.engine.checkpoint.local import FOLDER, possible_base
from fedsim.metrics.outputs import output
from fedsim.scenario import Scenario
from fedsim.system.remote_folder import CheckpointURL


def checkpoints_of(scenario: Scenario, folder: Path, run: str) -> Path | CheckpointURL:
    """Return where the checkpoints of a run are: in its folder, in another one, or at a URL."""
    chosen = scenario.checkpoint and scenario.checkpoint.path
    if not chosen:
        return folder / FOLDER
    if "://" in chosen and not chosen.startswith("file://"):
        return CheckpointURL(chosen).check() / run
    return possible_base(output(chosen.removeprefix("file://"), folder) / run)
