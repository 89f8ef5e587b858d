"""The names of a checkpoint's arrays are stable, so that older checkpoints still load."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from fedsim.core.state_serialization import OUTLINE, flatten_state, restore_state
from fedsim.engine.round.metrics import InverseProbabilityTotals, RunTotals
from fedsim.engine.round.server_loop import TrainingState
from fedsim.engine.run.run import execute_run
from fedsim.scenario import from_dict
from fedsim.server.base import ServerState

NAMES = {
    "progress": {"round"},
    "progress.server": {"params"},
    "progress.server.rule": {"closed", "open", "weight"},
    "progress.ledger": {"effective", "last_seen", "traffic_bytes", "virtual_s"},
    "progress.ledger.weights": {"cutoffs", "rounds", "square", "total"},
    "pause": {"cause", "longest_before", "rounds", "trained"},
    "watch": {"best", "finite", "last", "sent_bytes", "since", "virtual_s"},
}
"""The array names in a FedAU checkpoint of format 1, by prefix."""


def state(fill: float) -> TrainingState:
    three, counts = np.full(3, fill), np.full(3, int(fill))
    weights = InverseProbabilityTotals(int(fill), three, three, counts)
    totals = RunTotals(counts, three, fill, fill, weights)
    return TrainingState(int(fill), ServerState(np.full(2, fill, np.float32), (), None), totals)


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
        assert set(saved.files) == {*names, OUTLINE, "plain_weights"}


def test_totals_are_restored_from_their_old_saved_name() -> None:
    saved = flatten_state(state(7.0))
    assert saved["ledger.weights.total"].tolist() == [7.0, 7.0, 7.0]
    found = restore_state(state(0.0), saved)
    assert found.totals.weights is not None
    assert (found.round, found.totals.virtual_s, found.totals.weights.rounds) == (7, 7.0, 7)
    assert found.totals.effective_weights.tolist() == [7.0, 7.0, 7.0]
