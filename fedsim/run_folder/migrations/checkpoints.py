"""Read the checkpoints of earlier releases: their field names, the parts that they lack, and their gossip nodes."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.contracts import Ids
from fedsim.core.state_serialization import OUTLINE, Arrays, flatten_state, restore_state, save_arrays

if TYPE_CHECKING:
    from fedsim.clients.store import ClientStateLayout

RENAMED_FIELDS = {
    "AmplifiedScaffoldState": {"following": "next_mean", "way": "period_update"},
    "ClusterState": {"own": "clustering", "of": "cluster_of", "each": "server_states", "house": "strategy"},
    "EarlyStopping": {"last": "latest_value", "best": "best_value", "since": "values_since_best"},
    "GossipState": {"mail": "pending"},
    "RunState": {"watch": "early_stopping"},
    "RunTotals": {"effective": "effective_weights", "missed": "unfetched_base_rank"},
    "ScaffnewState": {"met": "communicated"},
    "ServerState": {"written": "stored_in_round"},
    "TrainingState": {"ledger": "totals", "shadows": "compared_rule_states"},
}
"""For each class of states, the names under which releases up to 0.12 saved its fields, and today's."""
RENAMED_CLASSES = {"Coins": "ScaffnewState", "Held": "ClusterState", "Period": "AmplifiedScaffoldState"}
"""The names in release 0.2 of the classes above. Any other renamed class is found by its fields."""


def add_latest_results(manifest: dict[str, Any]) -> dict[str, Any]:
    """The manifests of release 0.1 have no evaluation."""
    return {"found": {}, **manifest}


def migrate_machine(stored: Mapping[str, str], now: Mapping[str, str]) -> dict[str, str]:
    """Until release 0.7, a checkpoint had a setting of MKL even without MKL, and called every Apple chip "arm"."""
    machine = {key: value for key, value in stored.items() if key != "mkl_cbwr" or key in now}
    if stored.get("processor") == "arm" and now["processor"].startswith("Apple"):
        machine["processor"] = now["processor"]
    return machine


def rename_fields(arrays: Mapping[str, Any]) -> Arrays:
    """Return a saved state with today's names."""
    if OUTLINE not in arrays:
        return {_rename_without_outline(name): array for name, array in arrays.items()}
    names: dict[str, str] = {}
    outline = _rename_in_outline(json.loads(arrays[OUTLINE].tobytes()), "", "", names)
    renamed = {names.get(name, name): array for name, array in arrays.items()}
    return renamed | {OUTLINE: np.frombuffer(json.dumps(outline).encode(), np.uint8)}


def _rename_in_outline(outline: Any, old: str, new: str, names: dict[str, str]) -> Any:
    """Return a part of an outline with today's names, and add the old and new names of its arrays to `names`."""
    if isinstance(outline, str) or outline[0] == "tensor":
        names[old[:-1]] = new[:-1]
        return outline

    def rename(part: Any, before: object, after: object) -> Any:
        return _rename_in_outline(part, f"{old}{before}.", f"{new}{after}.", names)

    kind, parts = outline[:2]
    if kind == "mapping":
        return [kind, [[key, rename(part, key, key)] for key, part in parts]]
    if kind != "fields":
        return [kind, [rename(part, index, index) for index, part in enumerate(parts)]]
    # Release 0.2 saved a module before the name of the class.
    name = outline[-1]
    if name in RENAMED_CLASSES and RENAMED_FIELDS[RENAMED_CLASSES[name]].keys() <= parts.keys():
        name = RENAMED_CLASSES[name]
    fields = {key: RENAMED_FIELDS.get(name, {}).get(key, key) for key in parts}
    return [kind, {fields[key]: rename(part, key, fields[key]) for key, part in parts.items()}, name]


def _rename_without_outline(name: str) -> str:
    """Release 0.1 saved no classes. It had no plugins either, so a field's name identifies it."""
    classes = RENAMED_FIELDS.keys() - (() if name.startswith("watch.") else {"EarlyStopping"})
    fields = {old: new for one in classes for old, new in RENAMED_FIELDS[one].items()}
    return ".".join(fields.get(part, part) for part in name.split("."))


def restore_earlier_state(
    initial: Any, arrays: Arrays, modules: Sequence[str], training_clients: Ids, num_clients: int
) -> Any:
    """Return the `RunState` in an earlier release's checkpoint. `arrays` have today's names."""
    if OUTLINE not in arrays:
        initial = _keep_saved_compared_rules(initial, arrays)
    expected = flatten_state(initial)
    arrays = _hide_held_out_clients(arrays, expected, training_clients, num_clients)
    # Release 0.1 saved no outline, so the counters and steps that were added since would count as missing.
    added = {name: one for name, one in expected.items() if OUTLINE not in arrays and (not one.ndim or _is_added(name))}
    state = restore_state(initial, added | arrays, modules)
    missing = [name for name in expected if name not in arrays and _is_added(name)]
    progress = state.progress
    if "progress.work" in missing:
        # The work that each gossip client has contributed cannot be known without the earlier rounds.
        progress = replace(progress, work=None)
    elif missing:
        # The estimate of the sampling variance begins to count the clients' rounds here.
        steps = {**(progress.server.steps or {}), **initial.progress.server.steps, "uncounted rounds": progress.round}
        progress = replace(progress, server=replace(progress.server, steps=steps))
    return replace(state, progress=progress)


def _is_added(name: str) -> bool:
    return name == "progress.work" or name.startswith("progress.server.steps.sampling_variance")


def _keep_saved_compared_rules(initial: Any, arrays: Arrays) -> Any:
    """The probe of release 0.1 compared fewer rules."""
    states = getattr(initial.progress, "compared_rule_states", None)
    if not states:
        return initial
    saved = {
        tag: state
        for tag, state in states.items()
        if flatten_state(state, f"progress.compared_rule_states.{tag}").keys() <= arrays.keys()
    }
    return replace(initial, progress=replace(initial.progress, compared_rule_states=saved))


def _hide_held_out_clients(arrays: Arrays, expected: Arrays, training_clients: Ids, num_clients: int) -> Arrays:
    """Up to release 0.3, the state of a rule also had a row for each held-out client."""
    rows = {
        name: array[training_clients]
        for name, array in arrays.items()
        if name in expected
        and array.shape[:1] == (num_clients,) != expected[name].shape[:1] == (len(training_clients),)
    }
    ids = {
        name: training_clients.searchsorted(array)
        for name, array in arrays.items()
        if rows and re.fullmatch(r"progress\.(server\.rule|compared_rule_states)\..*\b(core|clients)", name)
    }
    return arrays | rows | ids


def list_incomparable_arrays(arrays: Arrays) -> set[str]:
    """Return the arrays that a repeated run need not have. Release 0.1 counted bytes and time also without `stop`."""
    return {OUTLINE} if OUTLINE in arrays else {"early_stopping.sent_bytes", "early_stopping.virtual_s"}


def list_incomparable_metrics(*, has_estimate: bool) -> set[str]:
    """Up to release 0.12, a run without a sampling design guessed its variance, and its hosts sent sums for that."""
    return {"wire_bytes"} if has_estimate else {"wire_bytes", "sampling_variance"}


def list_gossip_node_files(names: Mapping[str, Any]) -> list[str]:
    """Return the files in which releases up to 0.3 saved the whole state of a gossip node."""
    return [name for name in names if re.fullmatch(r"node-\d+\.npz", name)]


def convert_gossip_nodes(folder: Path, names: Sequence[str], layout: ClientStateLayout, round: int) -> None:
    """Replace those files in a copy of a checkpoint with today's."""
    from fedsim.clients.gossip.state import MODEL, OPTIMIZER, VARIANCES
    from fedsim.clients.hooks.round_counts import COMPLETED_ROUNDS

    stored_as = {"models": MODEL, "variances": VARIANCES, "velocity": OPTIMIZER, "taken": COMPLETED_ROUNDS}
    for node in range(len(names)):
        path = folder / f"node-{node}.npz"
        with np.load(path, allow_pickle=False) as file:
            arrays = dict(file)
        path.unlink()
        clients = node + len(names) * np.arange(len(arrays["models"]))
        store = layout.create_store(node, seed=0)
        store.write_arrays(clients, {new: arrays[old] for old, new in stored_as.items() if old in arrays})
        store.save(folder, round)
        if len(arrays.get("waiting", ())):
            inbox = {name: array for name, array in arrays.items() if name.startswith("waiting")}
            save_arrays(folder / f"node-{node}.inbox.npz", inbox | {"waiting": arrays["waiting"][:, :2]})
