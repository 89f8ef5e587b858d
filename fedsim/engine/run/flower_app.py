"""Run a user's Flower app and record it like any other run: in a run folder and in the database."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.backends.flower.app_folder import FlowerApp
from fedsim.backends.flower.app_participation import FlowerAppParticipationTracker, FlowerAppRoundRecord
from fedsim.backends.flower.app_run import run_app
from fedsim.core import ScenarioError
from fedsim.core.addresses import hide_address_password
from fedsim.core.contracts import EnvironmentInfo, ParticipationProcess
from fedsim.core.flower_project import read_flower_project
from fedsim.core.run_files import SPOOL_FILE
from fedsim.engine.run.folder import create_run_folder
from fedsim.metrics import Evaluated, Notice, RoundDone, RunEnded, RunStarted, new_run_id
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.measured.learning import APP_METRIC_NAMES
from fedsim.metrics.recorder import RunEventRecorder
from fedsim.metrics.summary_types import Summary, as_summary
from fedsim.metrics.timing_summary import summarize_timing
from fedsim.participation import ScheduleHash
from fedsim.participation.selector import reject_adaptive_selector
from fedsim.run_folder.formats.event_log import EventLog
from fedsim.run_folder.formats.rounds import RoundsCsvWriter
from fedsim.run_folder.formats.summary import peak_rss_bytes
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import Scenario, from_dict, slugify
from fedsim.scenario.checks.features import has_dropouts
from fedsim.scenario.checks.pace import reject_ready_pace
from fedsim.scenario.serialization import map_addresses
from fedsim.store.sink import DatabaseSink
from fedsim.system.versions import read_package_versions

NUM_ROUNDS_KEYS = ("num-server-rounds", "num_server_rounds", "num-rounds", "rounds")
CSV_COLUMNS = ("cohort_size", "empty_round", "num_invited", "num_crashed", "train_loss", "test_loss", "test_accuracy")


def parse_participation(participation: str, num_nodes: int, seed: int) -> tuple[Scenario, ParticipationProcess]:
    """Parse a participation setting such as `{kind: bernoulli, probabilities: 0.5}` for a Flower app.

    Returns
    -------
    A placeholder scenario that holds the validated setting, and the process that samples the available nodes.

    Raises
    ------
    ScenarioError : the setting is invalid.
    """
    base = {
        "name": "app",
        "rounds": 1,
        "seed": seed,
        "data": {"dataset": "quadratic", "centers": [[0.0]] * num_nodes},
        "model": {"name": "point", "init": [0.0]},
    }
    scenario = from_dict(base, [f"participation={participation}"], folder=".")
    reject_adaptive_selector(scenario.participation)
    reject_ready_pace(scenario.participation, "a Flower app")
    if has_dropouts(scenario.participation):
        raise ScenarioError("participation.dropouts: the app's own server decides who replies; remove this key")
    return scenario, scenario.participation.process(EnvironmentInfo(seed, num_nodes, folder="."))


@dataclass
class _FlowerAppMetricsWriter:
    """Writes the metrics of a running Flower app to rounds.csv and to the database, round by round."""

    run: str
    csv: RoundsCsvWriter
    recorder: RunEventRecorder
    schedule: ScheduleHash
    rounds: int = 0
    final: dict[str, float] = field(default_factory=dict)
    round_start: float = field(default_factory=time.perf_counter)
    seconds: list[float] = field(default_factory=list)

    def record_round(self, observed: FlowerAppRoundRecord) -> None:
        """Save the metrics of a Flower app's finished round. Rounds that the app skipped are saved as empty rounds."""
        if observed.round == 0:
            self._record_evaluation(observed)
        while self.rounds < observed.round - 1:
            self._write_metrics_row(FlowerAppRoundRecord(self.rounds + 1, np.zeros(0, np.int64)))
        if observed.round > self.rounds:
            self._write_metrics_row(observed)

    def _write_metrics_row(self, observed: FlowerAppRoundRecord) -> None:
        self.rounds = observed.round
        self.schedule.update(observed.available)
        clients = np.array(sorted(observed.replied), np.int64)
        values = {
            "cohort_size": float(len(clients)),
            "empty_round": float(not len(clients)),
            "num_invited": float(len(observed.invited)),
            "num_crashed": float(len(observed.failed)),
        }
        client = observed.metrics.get("client", {})
        loss = next((client[name] for name in ("train_loss", "train-loss", "loss") if name in client), None)
        values |= {} if loss is None else {"train_loss": loss}
        values |= {f"client.{name}": number for name, number in client.items()}
        now = time.perf_counter()
        self.seconds.append(now - self.round_start)
        self.round_start = now
        metrics = collect_evaluation_metrics(observed)
        self.csv.add(observed.round, values | {name: metrics[name] for name in CSV_COLUMNS if name in metrics})
        self.recorder.emit(
            RoundDone(run=self.run, round=observed.round, values=values, vectors={"participants": clients})
        )
        for node, reason in sorted(observed.failed.items()):
            text = reason.strip().splitlines()[-1] if reason.strip() else "raised"
            self.recorder.emit(Notice(run=self.run, round=observed.round, kind="raised", text=text, client=node))
        self._record_evaluation(observed)

    def _record_evaluation(self, observed: FlowerAppRoundRecord) -> None:
        metrics = collect_evaluation_metrics(observed)
        if metrics:
            self.final = {"round": observed.round, **metrics}
            self.recorder.emit(Evaluated(run=self.run, round=observed.round, values=metrics))


def collect_evaluation_metrics(observed: FlowerAppRoundRecord) -> dict[str, float]:
    """Return a Flower app's evaluation metrics for a round, with `test_accuracy` and `test_loss` added.

    These two are copies of `accuracy` and `loss` from the app's server-side evaluation, if it reports them.
    """
    reported = observed.metrics
    metrics = {
        APP_METRIC_NAMES[name]: number
        for name, number in reported.get("server", {}).items()
        if name in APP_METRIC_NAMES
    }
    return metrics | {f"{kind}.{n}": v for kind in ("evaluate", "server") for n, v in reported.get(kind, {}).items()}


def run_and_record_flower_app(
    app: FlowerApp,
    num_nodes: int,
    participation: str,
    *,
    hosts: int = 0,
    address: str = "local",
    seed: int = 0,
    out: str | None = None,
    overwrite: bool = False,
) -> tuple[Path, float]:
    """Run a Flower app with simulated node availability and record it. Return the run folder and the seconds taken.

    Raises
    ------
    ScenarioError : `participation` is invalid, the app cannot be loaded, or the output folder is in use.
    """
    scenario, process = parse_participation(participation, num_nodes, seed)
    settings = {
        "flower_app": str(app.folder),
        "run_config": dict(app.config),
        "nodes": num_nodes,
        "seed": seed,
        "participation": participation,
    }
    try:
        sources = {
            name: sha256(path.read_bytes()).hexdigest()
            for name, path in read_flower_project(app.folder).list_source_files().items()
        }
    except ValueError as error:
        raise ScenarioError(str(error)) from error
    # The hash covers the sources' content and the parsed participation, so paths and whitespace do not change it.
    identity = {**settings, "flower_app": sources, "participation": repr(scenario.participation)}
    hash = sha256(json.dumps(identity, sort_keys=True, default=str).encode()).hexdigest()
    folder = create_run_folder(out, f"{slugify(app.folder.name)}-{hash[:8]}", overwrite=overwrite)
    try:
        return folder.path, _run_flower_app_and_save_metrics(
            app, num_nodes, process, folder, hash, settings, hosts=hosts, address=address
        )
    finally:
        folder.release()


def _run_flower_app_and_save_metrics(
    app: FlowerApp,
    num_nodes: int,
    process: ParticipationProcess,
    folder: RunFolder,
    hash: str,
    settings: Mapping[str, Any],
    *,
    hosts: int,
    address: str,
) -> float:
    run = new_run_id()
    store = str(folder.path.absolute().parent / "fedsim.db")
    text = "# a Flower app run by fedsim flower-app; this is not a scenario\n" + json.dumps(
        map_addresses(settings, hide_address_password), indent=1, default=str
    )
    folder.write_scenario(f"{text}\n")
    candidates = (app.config.get(name) for name in NUM_ROUNDS_KEYS)
    expected = next((count for count in candidates if isinstance(count, int) and count > 0), 1)
    recorder = RunEventRecorder([DatabaseSink(store, folder.path / SPOOL_FILE)], EventLog(folder.path))
    identity: dict[str, Any] = {
        "run": run,
        "name": app.folder.name,
        "strategy": "flower-app",
        "seed": int(settings["seed"]),
    }
    recorder.emit(
        RunStarted(
            **identity,
            num_clients=num_nodes,
            rounds=expected,
            scenario=text,
            scenario_hash=hash,
            versions=read_package_versions(),
            folder=str(folder.path),
            store=store,
        )
    )
    status = "failed"
    seconds = 0.0
    error: BaseException | None = None
    with folder.open_rounds(MetricCatalog().list_columns(CSV_COLUMNS)) as csv:
        app_recorder = _FlowerAppMetricsWriter(run, csv, recorder, ScheduleHash(num_nodes))
        app_participation = FlowerAppParticipationTracker(process, app_recorder.record_round)
        try:
            seconds = run_app(
                app,
                num_nodes,
                hosts=hosts,
                address=address,
                seed=int(settings["seed"]),
                participation=app_participation,
            )
            status = "completed"
        except KeyboardInterrupt as stop:
            status = "interrupted"
            error = stop
        except Exception as failure:  # The user's ServerApp may raise anything.
            error = failure
        app_participation.close()  # This records the last round, which has no successor to end it.
    params_bytes = b"".join(np.ascontiguousarray(values).tobytes() for values in app_participation.params.values())
    if app_participation.params:
        folder.write_params(app_participation.params)
    summary: Summary = {
        **as_summary(identity),
        "status": status,
        "reason": None if error is None else str(error),
        "clients": num_nodes,
        "rounds": app_recorder.rounds,
        "scenario_hash": hash,
        "schedule_hash": app_recorder.schedule.hexdigest(),
        "params_sha256": sha256(params_bytes).hexdigest() if app_participation.params else None,
        "final": app_recorder.final,
        "timing": summarize_timing({"round_s": app_recorder.seconds}, 0.0),
        "peak_rss_bytes": peak_rss_bytes(),
        "engine": {"kind": "flower-app", "nodes": num_nodes, "hosts": hosts},
        "versions": read_package_versions(),
        "store": store,
    }
    recorder.flush()
    recorder.emit(RunEnded(run=run, status=status, summary=folder.write_summary(summary, checksums=False)))
    recorder.close()
    if error is not None:
        raise error
    return seconds
