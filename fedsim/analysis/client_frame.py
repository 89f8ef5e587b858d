"""A stored run's clients as a DataFrame. `Run.clients` describes the columns."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from fedsim.analysis.frames import open_runs
from fedsim.core.errors import ScenarioError
from fedsim.metrics.client_scores import ON_TRAINING_EXAMPLES, PREFIX, ClientScores
from fedsim.metrics.summary_types import Summary
from fedsim.metrics.validity import is_measured
from fedsim.run_folder.formats.population import read_population
from fedsim.run_folder.reader import RunRecord
from fedsim.run_folder.state import read_ending
from fedsim.store.run_folders import is_in_its_folder, read_run_record

log = logging.getLogger("fedsim")

Columns = dict[str, npt.NDArray[Any]]
FIRST_COLUMNS = ("client", "name", "group", "examples", "participations", "probability", "availability", "influence")
VECTORS = ("effective_weight", "cluster", "dp_epsilon", "node_accuracy", "node_loss")
"""The recorded arrays with one value per client that become columns."""


def load_clients(folder: Path) -> pd.DataFrame:
    """Return one row for each client of the run in a folder."""
    return _build_frame(folder, _read_record(folder))


def load_clients_of_runs(runs: Sequence[str], store: str | None) -> pd.DataFrame:
    """Return the clients of the runs that a command names, after the columns run, run_name, strategy and seed."""
    frames = {}
    for folder in _find_folders(runs, store):
        record = _read_record(folder)
        clients = _build_frame(folder, record)
        started = record.started
        facts: dict[str, Any] = {
            "run": started.run,
            "run_name": started.name,
            "strategy": started.strategy,
            "seed": started.seed,
        }
        frames[started.run] = clients.assign(**facts)[[*facts, *clients.columns]]
    return pd.concat(frames.values(), ignore_index=True)


def _find_folders(arguments: Sequence[str], store: str | None) -> list[Path]:
    with open_runs(arguments, store, vanished=False) as (_, rows):
        for row in rows:
            if not is_in_its_folder(row):
                raise ScenarioError(f"--clients: run {row.run} is no longer in {row.folder!r}; give its folder instead")
    return [Path(row.folder) for row in rows]


def _read_record(folder: Path) -> RunRecord:
    # The vectors of all evaluations may not fit in memory. Unless the run was cut short, its last round has the latest.
    record = read_run_record(folder, read_ending(folder).get("rounds", 0))
    if record.damage:
        log.warning("%s: %s", folder, record.problems)
    evaluated = _find_last_evaluation(record)
    return record if evaluated == record.vector_round else read_run_record(folder, evaluated)


def _list_rounds(record: RunRecord) -> range:
    summary = record.ended.summary if record.ended else {}
    return range(1, summary.get("rounds", max(record.values, default=0)) + 1)


def _find_last_evaluation(record: RunRecord) -> int:
    return max((round for round in _list_rounds(record) if "evaluate_s" in record.values.get(round, {})), default=0)


def _build_frame(folder: Path, record: RunRecord) -> pd.DataFrame:
    count = record.started.num_clients
    summary = record.ended.summary if record.ended else {}
    evaluated = _find_last_evaluation(record)
    # The centralized reference trains as one client, but is scored on all.
    if (scored := (summary.get("judged") or {}).get("of", count)) != count:
        scores = _read_evaluation(record.vectors.get(evaluated, {}), scored, summary)
        frame = pd.DataFrame({"client": np.arange(scored), **scores})
        frame.attrs["evaluated"] = evaluated
        return frame
    columns: Columns = {"client": np.arange(count)}
    if len(sizes := set(summary.get("client_sizes", {}).values())) == 1:
        columns["examples"] = np.full(count, sizes.pop())
    rounds = _list_rounds(record)
    cohorts = [
        vectors["participants"] for round in rounds if "participants" in (vectors := record.vectors.get(round, {}))
    ]
    if len(cohorts) == len(rounds):
        columns["participations"] = np.bincount(np.concatenate([np.zeros(0, np.int64), *cohorts]), minlength=count)
    else:
        log.warning("%s: neither the folder nor its database says who took part in each round", folder)
    columns |= _read_evaluation(record.vectors.get(evaluated, {}), count, summary)
    population = read_population(folder, count)
    # Under a trace, the evaluation ranks the clients by their time online, which is no probability.
    if "availability" in population:
        columns.pop("probability", None)
    columns |= population
    if (summary.get("judged") or {}).get("on") == ON_TRAINING_EXAMPLES:
        log.warning("%s: the clients were scored on their training examples, so their scores are too good", folder)
    frame = pd.DataFrame({name: columns[name] for name in (*FIRST_COLUMNS, *columns) if name in columns})
    frame.attrs["evaluated"] = evaluated
    return frame


def _read_evaluation(vectors: Columns, count: int, summary: Summary) -> Columns:
    columns = {name: vectors[name] for name in VECTORS if name in vectors and vectors[name].shape == (count,)}
    # A rule that does not reveal its weights records zeros.
    if (shares := columns.pop("effective_weight", None)) is not None and shares.sum() > 0:
        columns["influence"] = shares
    # A failure after the last evaluation also withdraws the guarantee.
    if not is_measured("dp_epsilon", summary):
        columns.pop("dp_epsilon", None)
    scores = ClientScores.from_named_arrays({name: one for name, one in vectors.items() if name.startswith(PREFIX)})
    if scores is None:
        return columns
    scored = {
        f"{kind}_{scores.metric}".removeprefix("client_"): values
        for kind, values in scores.values.items()
        if is_measured(f"{kind}_{scores.metric}_mean", summary)
    }
    for name, values in {**scored, "rounds_absent": scores.rounds_absent, "probability": scores.probabilities}.items():
        if values is not None:
            columns[name] = np.full(count, np.nan)
            columns[name][scores.clients] = values
    return columns
