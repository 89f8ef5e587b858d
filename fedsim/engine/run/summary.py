"""Build a run's summary from the session that trained it."""

from __future__ import annotations

import os
from dataclasses import asdict
from typing import Any, Protocol

import numpy.typing as npt

from fedsim.clients import reproducible_numerics
from fedsim.clients.kernels.native.library import describe_vectors
from fedsim.core.config.input_files import HashedInputFile
from fedsim.core.contracts import Parameters
from fedsim.core.strategy_traits import read_traits
from fedsim.data.reading.table_encoding import EncodedTable
from fedsim.engine.experiment import Experiment
from fedsim.engine.experiment.sampling_variance import summarize_sampling_variance
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.plugin_metrics import REPLACED
from fedsim.engine.run.data_hash import DATA_HASH_KEY, has_unhashed_data
from fedsim.engine.run.doubts import summarize_bias
from fedsim.engine.run.outputs import RunOutputs
from fedsim.engine.run.run_description import find_software_versions
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.declarations import record_declarations, record_directions
from fedsim.metrics.forecast_summary import FORECAST
from fedsim.metrics.main_metric import name_summary_score
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.summary_types import Summary
from fedsim.metrics.timing_summary import summarize_timing
from fedsim.run_folder.formats.models import hash_params
from fedsim.run_folder.formats.summary import peak_rss_bytes
from fedsim.run_folder.mkl_branches import BRANCH_KEY, DRIVER_KEY
from fedsim.run_folder.state import FINISHED_STATUSES
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import Scenario
from fedsim.scenario.paper_names import find_method_parts
from fedsim.scenario.plugins import (
    list_plugins_without_source_file,
)
from fedsim.scenario.sections import requires_deterministic_gpu_kernels


class SessionState(Protocol):
    """What the summary reads of a `RunSession`."""

    experiment: Experiment
    scenario: Scenario
    scenario_hash: str
    catalog: MetricCatalog
    run_id: str
    is_new: bool
    folder: RunFolder
    outputs: RunOutputs
    loop: AnyRoundLoop | None
    results: tuple[dict[str, npt.NDArray[Any]], Parameters] | None
    device: str
    hosts_mkl_branch: str | None
    engine_description: dict[str, Any]
    empty_run_warning: str | None
    data_warnings: list[str]
    startup_s: float
    peak_memory_bytes: int


def build_summary(session: SessionState, status: str, error: str | None) -> Summary:
    """Return the content of a run's summary.json, which holds the run's status and final metrics.

    If the run failed, `error` is the error message.
    """
    return {
        **_describe_ending(session, status, error),
        **_describe_run(session),
        **_list_hashes(session, status),
        **_describe_results(session),
        **_describe_execution(session),
    }


def _describe_ending(session: SessionState, status: str, error: str | None) -> Summary:
    loop = session.loop
    summary: Summary = {"status": status, "reason": error}
    if loop:
        summary["reason"] = loop.stop_reason or error
        if heuristics := session.experiment.compute_initial_rule_metrics()[1].heuristics:
            summary["heuristics"] = [f"strategy.{option}" for option in heuristics]
    if session.empty_run_warning is not None:
        summary["empty"] = session.empty_run_warning
    if session.data_warnings:
        summary["data_warnings"] = session.data_warnings
    summary["objective_tv"] = summarize_bias(session.experiment) if loop else {}
    if loop:
        summary |= loop.summarize_features()
    return summary


def _describe_run(session: SessionState) -> Summary:
    experiment = session.experiment
    scenario = session.scenario
    summary: Summary = {"run": session.run_id}
    if experiment.branch:
        summary["parent"] = experiment.branch.describe()
    if session.outputs.warm_start:
        summary |= session.outputs.warm_start.summarize()
    if len(session.outputs.trained_by) > 1:
        summary["trained_by"] = [asdict(part) for part in session.outputs.trained_by]
    sizes = experiment.data.num_examples
    return {
        **summary,
        "name": scenario.name,
        "strategy": read_traits(scenario.strategy).name,
        "method": find_method_parts(scenario),
        "seed": scenario.seed,
        "clients": experiment.population.num_clients,
        "client_sizes": {"min": int(sizes.min()), "max": int(sizes.max())},
        "rounds": session.loop.last_round if session.loop else 0,
    }


def _list_hashes(session: SessionState, status: str) -> Summary:
    experiment = session.experiment
    summary: Summary = {"scenario_hash": session.scenario_hash}
    if frozen := experiment.trainer.frozen_sha256:
        summary["frozen_sha256"] = frozen
    summary["inputs"] = [_describe_input(file) for file in experiment.inputs]
    if unhashed := list_plugins_without_source_file(session.scenario):
        summary["unhashed"] = list(unhashed)
    if status in FINISHED_STATUSES and has_unhashed_data(session.scenario):
        summary[DATA_HASH_KEY] = session.outputs.sources.get("data")
    summary["schedule_hash"] = session.loop.schedule_hash.hexdigest() if session.loop else None
    summary["params_sha256"] = hash_params(session.results[1]) if session.results else None
    return summary


def _describe_results(session: SessionState) -> Summary:
    experiment = session.experiment
    latest = session.loop.latest_results if session.loop else {}
    summary: Summary = {}
    # In gossip, no model is personalized, because there is no global model for it to differ from.
    if experiment.gossip_settings is None and experiment.trainer.personal_tensor_names:
        summary["personal_tensors"] = list(experiment.trainer.personal_tensor_names)
    summary["final"] = latest.get("final", {})
    if score := name_summary_score(experiment.task):
        summary["score"] = score
    if isinstance(experiment.data, EncodedTable) and (forecast := experiment.data.describe_forecast()):
        summary[FORECAST] = forecast
    if better := record_directions(session.catalog, summary["final"]):
        summary["better"] = better
    if declarations := record_declarations(session.catalog, summary["final"]):
        summary["declared_metrics"] = declarations
    if experiment.is_global_model_untrained:
        summary["global_model"] = "incomplete"
    if experiment.client_evaluation:
        summary["judged"] = dict(experiment.client_evaluation.description)
    summary["probe"] = latest.get("probe", {})
    if session.loop and SAMPLING_VARIANCE not in latest.get(REPLACED, ()):
        summary |= summarize_sampling_variance(experiment, experiment.sampling_variance, session.folder.path)
    return summary


def _describe_execution(session: SessionState) -> Summary:
    scenario = session.scenario
    machine: dict[str, object] = {**reproducible_numerics.set_reproducible_numerics(), "device": session.device}
    if session.hosts_mkl_branch is not None:
        machine[DRIVER_KEY] = machine.get(BRANCH_KEY)
        machine[BRANCH_KEY] = session.hosts_mkl_branch
    versions = dict(find_software_versions(scenario))
    if library := session.experiment.native_library:
        machine["native_vectors"] = describe_vectors()
        versions["native_kernel"] = library
    return {
        "timing": summarize_timing(session.loop.timing_history if session.loop else {}, session.startup_s),
        "peak_rss_bytes": session.peak_memory_bytes or peak_rss_bytes(),
        "engine": {**session.engine_description, "deterministic": requires_deterministic_gpu_kernels(scenario.engine)},
        "machine": machine,
        "versions": versions,
        "store": session.outputs.store,
        "folder": os.path.abspath(session.outputs.home),
    }


def _describe_input(file: HashedInputFile) -> dict[str, Any]:
    """Return the summary.json entry for a run's input file: the scenario key that names it, its path and its hash."""
    role = {"what": file.role} if file.role else {}
    return {"key": ".".join(file.key), **role, "path": file.path, "sha256": file.sha256}
