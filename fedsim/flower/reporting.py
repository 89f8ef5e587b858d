"""Report a deployment like any other run: in rounds.csv, summary.json, the database and the other sinks."""

from __future__ import annotations

import json
import re
import time
from hashlib import sha256
from math import sqrt
from typing import Any

import numpy as np
from flwr.app import MetricRecord

from fedsim.core.addresses import hide_address_password
from fedsim.core.contracts import Parameters, PeerRule
from fedsim.core.run_files import SPOOL_FILE
from fedsim.core.strategy_traits import read_traits
from fedsim.core.update_age import compute_update_ages, read_max_update_age
from fedsim.flower.deployment import Deployment
from fedsim.metrics import Evaluated, Notice, RoundDone, RunEnded, RunStarted
from fedsim.metrics.declarations import record_declarations
from fedsim.metrics.doubts import PROBE_MEASURES
from fedsim.metrics.measured.learning import APP_METRIC_NAMES, LATEST
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.output_paths import resolve_run_database_address
from fedsim.metrics.recorder import RunEventRecorder
from fedsim.metrics.sampling_summary import summarize_without_estimate
from fedsim.metrics.summary_types import Summary, as_summary
from fedsim.metrics.timing_summary import summarize_timing
from fedsim.run_folder.formats.event_log import EventLog, hide_log
from fedsim.run_folder.formats.models import hash_params
from fedsim.run_folder.formats.rounds import read_columns, read_round_events
from fedsim.run_folder.formats.summary import peak_rss_bytes
from fedsim.scenario.plugins import build_run_catalog
from fedsim.scenario.serialization import map_addresses
from fedsim.server.base import RoundResult
from fedsim.server.update_variance import compute_squared_norm, measure_update_variance
from fedsim.store.service_sink import check_service_token, open_sinks
from fedsim.store.sink import DatabaseSink
from fedsim.system.versions import read_package_versions

COLUMNS = ("round", "cohort_size", "empty_round", "num_invited", "num_crashed", "update_norm")
EVALUATION_PREFIXES = ("test_", "latest_test_", "evaluate.", "server.")
NO_DESIGN = f"fedsim does not know how real nodes come and go; in a replay, {PROBE_MEASURES}"
MAX_METRICS = 500
"""The number of names that are recorded for each of training, client evaluation and server evaluation."""


class Reporter:
    """Records the rounds after a deployment's last finished one."""

    def __init__(self, deployment: Deployment, num_rounds: int) -> None:
        self._has_own_variance = False
        path = deployment.path
        scenario = deployment.scenario
        settings = deployment.settings
        self.deployment = deployment
        self._run = settings["run"]
        self._names: dict[str, set[str]] = {}
        self._known_names = dict(APP_METRIC_NAMES)
        if deployment.average is not None:
            self._known_names |= {LATEST + name: LATEST + known for name, known in APP_METRIC_NAMES.items()}
        self._values: dict[str, float] = {}
        self._final: dict[str, float] = {}
        self._seconds: list[float] = []
        self._num_notices = 0
        self._began = time.perf_counter()
        self._description: dict[str, Any] = {
            "run": self._run,
            "name": path.name,
            "strategy": read_traits(scenario.strategy).name,
            "seed": scenario.seed,
            "scenario_hash": sha256(json.dumps([settings["hash"], settings["app"]]).encode()).hexdigest(),
            "versions": read_package_versions(),
            "folder": str(path),
            "store": resolve_run_database_address(path, scenario.metrics.store),
        }
        if not deployment.rounds:
            check_service_token(scenario.metrics.service, scenario.metrics.token_env)
        hide_log(path, scenario.metrics.sinks)
        sinks = [*open_sinks(scenario.metrics, path), DatabaseSink(self._description["store"], path / SPOOL_FILE)]
        spread = "consensus_distance" if isinstance(scenario.strategy, PeerRule) else "update_variance"
        self._catalog = build_run_catalog(scenario)
        self._csv = deployment.folder.open_rounds((*COLUMNS, spread), self._catalog)
        self._csv.remove_rounds_after(deployment.rounds)
        self._recorder = RunEventRecorder(sinks, EventLog(path), self._catalog)
        text = json.dumps(map_addresses(settings["scenario"], hide_address_password), indent=1)
        count = deployment.population.num_clients
        self._recorder.emit(RunStarted(**self._description, num_clients=count, rounds=num_rounds, scenario=text))
        self._recorder.discard_rounds_after(self._run, deployment.rounds)
        self.lost_rows = range(self._csv.last_written_round + 1, deployment.rounds + 1)
        for round in self.lost_rows:
            self._csv.add(round, {})
        for event in read_round_events(self._run, path):
            self._split_off_evaluation(event.round, dict(event.values))
        deployment.folder.remove_summary()

    def notice(self, text: str, kind: str, client: int | None) -> None:
        """Record a warning about the current round."""
        self._num_notices += 1
        round = self.deployment.rounds + 1
        notice = Notice(run=self._run, round=round, kind=kind, text=text, client=client, attempt=self._num_notices)
        self._recorder.emit(notice)

    def add_app_metrics(self, group: str, metrics: MetricRecord | None) -> None:
        """Add the scalar metrics of the group `client`, `evaluate` or `server` to the current round."""
        names = self._names.setdefault(group, set())
        for name, value in (metrics or {}).items():
            if not isinstance(value, int | float) or (name not in names and len(names) >= MAX_METRICS):
                continue
            names.add(name)
            # The metrics service rejects a whole batch over one such name.
            tag = re.sub(r"[\x00-\x1f\x7f]|^$", "_", name[:200])
            self._values[f"{group}.{tag}"] = float(value)
            if group == "server" and name in self._known_names:
                self._values[self._known_names[name]] = float(value)
            if group == "client" and name in ("train_loss", "train-loss", "loss"):
                self._values.setdefault("train_loss", float(value))

    def end_round(self, round: int, outcome: RoundResult | None) -> None:
        """Write a round's metrics durably. Round 0 has only an evaluation."""
        values = self._values
        self._values = {}
        evaluation = self._split_off_evaluation(round, values)
        if outcome is not None:
            values |= self._measure(outcome)
            self._catalog.returned.update(outcome.diagnostics.values)
            self._csv.rewrite_file_if_missing()
            self._csv.add_columns({*values, *evaluation})
            self._csv.add(round, values | evaluation)
            self._csv.flush_to_disk()
            vectors = {"participants": outcome.cohort.clients}
            self._recorder.emit(RoundDone(run=self._run, round=round, values=values, vectors=vectors))
            self._seconds.append(time.perf_counter() - self._began)
        if evaluation:
            self._recorder.emit(Evaluated(run=self._run, round=round, values=evaluation))
        self._began = time.perf_counter()
        self._recorder.flush()

    def _split_off_evaluation(self, round: int, values: dict[str, float]) -> dict[str, float]:
        evaluation = {name: values.pop(name) for name in list(values) if name.startswith(EVALUATION_PREFIXES)}
        if evaluation:
            self._final = {"round": round, **evaluation}
        return evaluation

    def _measure(self, outcome: RoundResult) -> dict[str, float]:
        cohort = outcome.cohort
        size = len(outcome.cohort)
        last_seen = self.deployment.last_seen.copy()
        last_seen[cohort.clients] = cohort.round
        ages = compute_update_ages(last_seen, cohort.round, read_max_update_age(self.deployment.scenario.strategy))
        values = {
            "cohort_size": float(size),
            "empty_round": float(not size),
            "num_invited": float(size + len(outcome.failures)),
            "num_crashed": float(len(outcome.failures)),
            "update_norm": 0.0 if outcome.update is None else sqrt(compute_squared_norm(outcome.update)),
            "memory_age_mean": float(ages.mean()) if len(ages) else 0.0,
            "memory_age_max": float(ages.max(initial=0)),
        }
        if outcome.cohort_sum is not None:
            values["update_variance"] = measure_update_variance(outcome, size)
        self._has_own_variance |= SAMPLING_VARIANCE in outcome.diagnostics.values
        return {**values, **outcome.diagnostics.values}

    def _summarize_variance(self) -> Summary:
        rule = self.deployment.scenario.strategy
        if self._has_own_variance or isinstance(rule, PeerRule) or not self._catalog.is_built_in(SAMPLING_VARIANCE):
            return {}
        (stored,) = read_columns(self.deployment.path, SAMPLING_VARIANCE)
        return {SAMPLING_VARIANCE: summarize_without_estimate(stored, rule, NO_DESIGN)}

    def close(self, params: Parameters, error: BaseException | None) -> None:
        """Write the summary, and close the sinks."""
        status = "completed"
        if error is not None:
            status = "failed" if isinstance(error, Exception) else "interrupted"
        reason = None if error is None else str(error)
        if error is None and self.deployment.rounds and not self.deployment.last_seen.any():
            reason = "no client has trained, so the model is the initial one"
        # A float64 model may exceed the float32 in which it is hashed.
        with np.errstate(over="ignore"):
            params_hash = hash_params(params) if error is None else None
        summary: Summary = {
            **as_summary(self._description),
            "status": status,
            "reason": reason,
            "clients": self.deployment.population.num_clients,
            "rounds": self.deployment.rounds,
            "schedule_hash": self.deployment.schedule_hash,
            "params_sha256": params_hash,
            "final": self._final,
            **self._summarize_variance(),
            "timing": summarize_timing({"round_s": self._seconds}, 0.0),
            "peak_rss_bytes": peak_rss_bytes(),
            "engine": {"kind": "deployment"},
        }
        if declarations := record_declarations(self._catalog, self._final):
            summary["declared_metrics"] = declarations
        with self._recorder, self._csv:
            written = self.deployment.folder.write_summary(summary, checksums=False)
            self._recorder.emit(RunEnded(run=self._run, status=status, summary=written))
