"""Identify a card's run by its protocol and its data, and describe a finished run as a record."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from hashlib import sha256
from importlib.resources import files
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.analysis.cards.records import RecordKey, RunRecord
from fedsim.analysis.frames import load_runs
from fedsim.analysis.results.run_set import get_global_model_metric
from fedsim.analysis.results.update_error import ERROR_SOURCES
from fedsim.analysis.run_result import RunResult
from fedsim.core import ClientData
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.needs import has_server
from fedsim.core.state_serialization import flatten_state
from fedsim.core.strategy_traits import read_traits
from fedsim.core.traits import ABSENT
from fedsim.data.partitioned import Partitioned
from fedsim.data.traits import read_data_traits
from fedsim.engine.run.node_count import use_node_count_of_cpu
from fedsim.metrics.main_metric import choose_main_metric
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.metrics.sampling_summary import get_section
from fedsim.metrics.summary_types import as_summary
from fedsim.scenario import Scenario, replace_paths_with_hashes
from fedsim.scenario.card import BYTES_SENT, BYTES_STORED, Card
from fedsim.study.execution.run_execution import PlannedRun, SequentialScenarioRunner
from fedsim.study.execution.stored_runs import UNHASHED_SECTIONS

_SUMMARY_KEYS = (
    *("run", "name", "strategy", "seed", "status", "rounds", "clients", "judged", "global_model", "gave_up"),
    *("scenario_hash", "schedule_hash", "params_sha256", "machine", "versions", "objective_tv", "virtual_s"),
    *("attendance", "label_shift", "limits", "score", "definitions"),
)
_UNSCALED_IF_UNHASHED = ("ace", "ca2fl", "fedstale", "fedstale_async", "fedsteer", "mimic")
"""The rules for which a record without `memory.of` stands for `update`."""
_TIMES = ("round_s", "evaluate_s", "probe_s")
_TRAFFIC = ("bytes_up", "bytes_down", "bytes_exchanged")


def compute_dataset_sha256(data: Any) -> str:
    """Return the SHA-256 of all named arrays in a dataset: features, targets and the partition.

    >>> first, equal, longer = (compute_dataset_sha256([np.zeros(size)]) for size in (2, 2, 3))
    >>> first == equal != longer
    True
    """
    digest = sha256()

    def walk(name: str, value: Any) -> None:
        if isinstance(value, np.ndarray):
            digest.update(f"{name} {value.dtype.str} {value.shape} ".encode())
            digest.update(np.ascontiguousarray(value).tobytes())
        elif is_dataclass(value) and not isinstance(value, type):
            for field in fields(value):
                if field.metadata.get("unhashed"):
                    continue
                item = getattr(value, field.name)
                # A field that a later release adds must not change the hash.
                if type(item) is not type(field.default) or item != field.default:
                    walk(f"{name}.{field.name}", item)
        elif isinstance(value, Mapping):
            for key in sorted(value, key=str):
                walk(f"{name}.{key}", value[key])
        elif isinstance(value, list | tuple):
            for index, item in enumerate(value):
                walk(f"{name}.{index}", item)
        elif isinstance(value, str | int | float | None):
            digest.update(f"{name} {value!r} ".encode())

    walk("", data)
    return digest.hexdigest()


class DataHashes:
    """The hashes of datasets, each of which is loaded once per seed. `editions` names the texts, by their hash."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, int], str] = {}
        self.editions: dict[str, str] = {}

    def compute(self, scenario: Scenario, seed: int) -> str:
        """Return the hash of a scenario's examples and their split."""
        key = repr(scenario.data), seed
        if key not in self._known:
            data = scenario.data.load(seed, scenario.folder)
            self._known[key] = compute_dataset_sha256(data)
            if isinstance(data, Partitioned) and data.text_edition:
                self.editions[self._known[key]] = data.text_edition
        return self._known[key]


def hash_protocol(run: PlannedRun) -> str:
    """Hash what a run trains and measures, but not where it runs or which copy of the data it reads."""
    settings = serialize_config_value(run.scenario, later=False)
    # This key only keeps fedsim from setting others, which are hashed.
    settings["evaluate"].pop("on_training_examples", None)
    # The code of the built-in cards belongs to the commit, as the rest of fedsim does.
    builtin = Path(str(files("fedsim.cards"))).resolve()
    inputs = [file for file in run.inputs if not Path(file.path).resolve().is_relative_to(builtin)]
    # The datasets with an order are read into memory, so their hash covers all that their files hold.
    if read_data_traits(run.scenario.data).order is not ABSENT and ":" not in run.scenario.data.dataset:
        inputs = [file for file in inputs if file.key not in (("data", "path"), ("data", "dataset"))]
        settings["data"].pop("path", None)
    replace_paths_with_hashes(settings, inputs)
    if (
        read_traits(run.scenario.strategy.rule).name in _UNSCALED_IF_UNHASHED
        and not run.scenario.client.has_constant_lr
    ):
        settings["memory"]["of"] = "gradient" if run.scenario.rescales_stored_updates else None
    on_cpu = use_node_count_of_cpu(run.scenario) if run.has_default_nodes else run.scenario
    settings |= {"engine": on_cpu.engine.nodes, "checkpoint": None}
    kept = {key: value for key, value in settings.items() if key not in UNHASHED_SECTIONS and value is not None}
    return sha256(json.dumps(kept, sort_keys=True).encode()).hexdigest()


def describe_run(
    card: Card, run: PlannedRun, key: RecordKey, result: RunResult, commit: str, loader: SequentialScenarioRunner
) -> RunRecord:
    """Return the record of a run that has finished or diverged in its folder."""
    shown = {*MAIN_METRICS, *card.metrics, result.main_personalization_metric or ""}
    shown.add(choose_main_metric([result.summary]) or "")
    shown |= {section.metric for section in (card.target, card.tune) if section is not None and section.metric}
    shown |= {name for metric in shown for name in (f"{metric}.this", get_global_model_metric(metric))}
    shown.update(ERROR_SOURCES)
    frame = load_runs([result], [*shown, *_TIMES, *_TRAFFIC]).sort_values("round")
    curves = {str(name): (rows["round"].tolist(), rows["value"].tolist()) for name, rows in frame.groupby("metric")}
    totals = {}
    if run.trial is None and BYTES_SENT in card.columns:
        sums = {name: sum(curves[name][1]) for name in _TRAFFIC if name in curves}
        # In gossip, one client's upload is another's download.
        totals[BYTES_SENT] = sums.get("bytes_exchanged", sum(sums.values()))
    if run.trial is None and BYTES_STORED in card.columns:
        totals[BYTES_STORED] = _count_stored_bytes(run, loader.load_data(run.scenario, run.inputs))
    whole = dict(result.summary)
    summary = as_summary({name: whole[name] for name in _SUMMARY_KEYS if name in whole})
    if estimate := get_section(result.summary):
        summary[SAMPLING_VARIANCE] = estimate
        # The curve has every round, and a column needs only its mean.
        judged = {part.metric for part in (*card.claims, *card.published, card.target, card.tune) if part is not None}
        if SAMPLING_VARIANCE not in (*judged, card.shown_columns[0]):
            shown.discard(SAMPLING_VARIANCE)
    summary["final"] = {name: value for name, value in result.final.items() if name in shown}
    setting, entry, protocol, data = key
    return RunRecord(
        setting=setting,
        entry=entry,
        seed=run.scenario.seed,
        trial=run.trial,
        protocol=protocol,
        data=data,
        commit=commit,
        kernel=str(result.summary.get("engine", {}).get("training", "")),
        seconds=round(sum(sum(curves[name][1]) for name in _TIMES if name in curves), 2),
        status=result.status,
        exit_code=result.exit_code,
        totals=totals,
        summary=summary,
        curves={name: curve for name, curve in curves.items() if name in shown},
    )


def _count_stored_bytes(run: PlannedRun, data: ClientData) -> int:
    """Return the most that the server and all clients keep between rounds, beside the global model."""
    from fedsim.engine.experiment import build_experiment
    from fedsim.engine.experiment.kept_updates import count_recent_clients

    # The probe stores updates for every strategy.
    experiment = build_experiment(replace(run.scenario, probe=None), data, run.inputs)
    population = replace(experiment.population, layout=experiment.trainer.layout)
    states: list[Any] = []
    if (rule := run.scenario.strategy.rule) is not None:
        params = experiment.trainer.create_initial_model()[: experiment.trainer.layout.size]
        states += [part.start(params, population) for part in (rule, rule.get_correction()) if part is not None]
        if rule.server_optimizer is not None:
            states.append(rule.server_optimizer.init(params))
    if run.scenario.server.average_rounds is not None and has_server(run.scenario.strategy):
        states.append(experiment.trainer.create_initial_model())
    at_server = sum(array.nbytes for array in flatten_state(states).values())
    kept = experiment.client_state
    at_clients = population.num_clients * (kept.bytes_per_client - kept.expiring_bytes)
    if kept.max_update_age is not None:
        at_clients += count_recent_clients(run.scenario, experiment.process, kept.max_update_age) * kept.expiring_bytes
    return at_server + at_clients
