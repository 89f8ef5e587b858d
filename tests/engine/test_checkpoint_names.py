"""The names of a checkpoint's arrays are stable, so that older checkpoints still load."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from fedsim.core.state_serialization import OUTLINE
from fedsim.engine.run.run import execute_run
from fedsim.scenario import from_dict

NAMES = {
    "progress": {"round"},
    "progress.server": {"params"},
    "progress.server.rule": {"closed", "open", "weight"},
    "progress.totals": {"effective_weights", "last_seen", "traffic_bytes", "virtual_s"},
    "progress.totals.weights": {"cutoffs", "rounds", "square", "total"},
    "pause": {"cause", "longest_before", "rounds", "trained"},
    "early_stopping": {"best_value", "finite", "latest_value", "sent_bytes", "values_since_best", "virtual_s"},
}
"""The array names in a FedAU checkpoint. To change one, add it to `RENAMED_FIELDS`."""


def test_checkpoint_array_names_are_stable(tmp_path: Path) -> None:
    scenario = {
        "name": "names",
        "rounds": 2,
        "data": {"dataset": "digits", "clients": 4},
        "model": {"name": "linear"},
        "client": {"local_steps": 1, "batch_size": 4},
        "participation": {"kind": "full"},
        "strategy": {"name": "fedau"},
        "checkpoint": {"every": 2},
    }
    execute_run(from_dict(scenario), out=tmp_path / "run")
    with np.load(tmp_path / "run" / "checkpoints" / "round-00000002" / "state.npz") as saved:
        names = {f"{prefix}.{name}" for prefix, names in NAMES.items() for name in names}
        assert set(saved.files) == {*names, OUTLINE, "plain_weights", "uploads"}
