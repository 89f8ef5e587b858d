"""How an earlier release read a run's data, and whether today's reading is the same."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import isclose
from typing import Any

import numpy as np

from fedsim.core.config.input_files import DOWNLOAD_PREFIX, HashedInputFile
from fedsim.core.contracts import Ids
from fedsim.data.fingerprints import hash_rows
from fedsim.data.reading.table_encoding import EncodedTable
from fedsim.run_folder.formats.population import read_population
from fedsim.run_folder.formats.preprocessing import SeenExamples, read_preprocessing
from fedsim.run_folder.formats.summary import read_summary
from fedsim.scenario.migrations.stored_run import StoredRun
from fedsim.scenario.migrations.tables import is_frame

_COMPARED = {
    "clients": ("clients",),
    "classes": ("classes",),
    "columns or imputed values": ("features", "client_fills"),
    "scales": ("divide_by", "mean", "std", "label_scale"),
}


def recover_reading(stored: StoredRun, now: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's preprocessing.json, completed from `now`, which is what today's reading of its data gives.

    Up to release 0.8, only tables had that file, and it did not describe the model.
    """
    saved = read_preprocessing(stored.folder)
    if "model" in saved:
        return saved
    # These releases filled all gaps of a column with one value.
    record = {**now, "client_fills": None} if "client_fills" in now else dict(now)
    if stored.began_before("0.4") and stored.record["scenario"]["data"]["dataset"] == "image_folder":
        # Folders were ordered as text, so 10 came before 2.
        record |= {key: sorted(now[key]) for key in ("classes", "clients") if now[key]}
    record |= saved
    model = now.get("model")
    if model and record["classes"] and model["outputs"] == model["num_classes"] == len(now["classes"] or ()):
        record["model"] = model | dict.fromkeys(("outputs", "num_classes"), len(record["classes"]))
    return record


def list_changed_readings(stored: StoredRun, now: Mapping[str, Any], num_examples: Ids) -> Iterator[str]:
    """Yield what today's reading of a run's data has changed, such as "classes"."""
    before = recover_reading(stored, now)
    for name, keys in _COMPARED.items():
        # A release may have had no names for the clients or the classes.
        if not all(_is_close(before.get(key), now.get(key)) for key in keys if _is_known(before, key)):
            yield name
    summary = read_summary(stored.folder)
    if summary.get("clients", len(num_examples)) != len(num_examples):
        yield "clients"
        return
    sizes = {"min": num_examples.min(), "max": num_examples.max()}
    examples = read_population(stored.folder, len(num_examples)).get("examples", num_examples)
    if summary.get("client_sizes", sizes) != sizes or not np.array_equal(examples, num_examples):
        yield "clients"
    scenario = stored.record["scenario"]
    is_fitted = scenario["data"].get("normalise") == "channel"
    if is_fitted and scenario["evaluate"].get("held_out") is not None and not stored.read_preprocessing():
        # The run recorded no scales, but its held-out clients shaped them.
        yield "scales"


def has_same_frame_rows(stored: StoredRun, data: object) -> bool:
    """Return False if a run on a frame trained on other rows than `data` has. No migration can see that frame."""
    seen = SeenExamples.read(stored.folder)
    if seen is None or not isinstance(data, EncodedTable) or not is_frame(stored.read_preprocessing()):
        return True
    # The run hashed the unscaled inputs, which are gone if they were scaled in float64.
    if data.details.get("scales_in_float64"):
        return True
    rows = hash_rows(data.x)[data.order]
    # Held-out clients take rows away from the record, and a warm start adds some.
    return bool(np.isin(seen.trained, rows).all() or np.isin(rows, seen.trained).all())


def drop_unused_hub_files(
    stored: StoredRun, recorded: Sequence[HashedInputFile], now: Sequence[HashedInputFile]
) -> list[HashedInputFile]:
    """Release 0.3 recorded all files of a model on the hub that the cache happened to hold."""
    used = {(file.key, file.role) for file in now}
    may_be_unused = stored.began_before("0.4") and any(role.startswith(DOWNLOAD_PREFIX) for _, role in used)
    return [
        file
        for file in recorded
        if (file.key, file.role) in used or not (may_be_unused and file.role.startswith(DOWNLOAD_PREFIX))
    ]


def _is_known(record: Mapping[str, Any], key: str) -> bool:
    return key not in ("clients", "classes", "features") or record.get(key) is not None


def _is_close(old: Any, new: Any) -> bool:
    """Compare nested values, except for the rounding of numbers."""
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        return all(_is_close(value, new.get(key)) for key, value in old.items())
    if isinstance(old, list | tuple) and isinstance(new, list | tuple):
        return len(old) == len(new) and all(map(_is_close, old, new))
    if isinstance(old, float) and isinstance(new, int | float):
        return isclose(old, new, rel_tol=1e-5, abs_tol=1e-9)
    return bool(old == new)
