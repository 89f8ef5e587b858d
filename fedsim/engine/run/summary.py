"""Build a run's summary from the session that trained it."""

from __future__ import annotations

import os
from typing import Any, Protocol

import numpy.typing as npt

from fedsim.clients import reproducible_numerics
from fedsim.clients.kernels.native.library import describe_vectors
from fedsim.core.config.input_files import HashedInputFile
from fedsim.core.contracts import Parameters
from fedsim.data.reading.table_encoding import EncodedTable
from fedsim.engine.experiment import Experiment
from fedsim.engine.experiment.sampling_variance import summarize_sampling_variance
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.plugin_metrics import REPLACED
from fedsim.engine.run.data_hash import DATA_HASH_KEY, has_unhashed_data, hash_data
from fedsim.engine.run.doubts import summarize_bias
from fedsim.engine.run.outputs import RunOutputs
from fedsim.engine.run.run_description import (
    find_software_versions,
    summarize_timing,
)
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.declarations import record_declarations, record_directions
from fedsim.metrics.forecast_summary import FORECAST
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.run_folder.formats.models import hash_params
from fedsim.run_folder.formats.summary import peak_rss_bytes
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
    engine_description: dict[str, Any]
    empty_run_warning: str | None
    startup_s: float
    peak_memory_bytes: int


def build_summary(session: SessionState, status: str, error: str | None) -> dict[str, Any]:
    """Return the content of a run's summary.json, which holds the run's status and final metrics.

    If the run failed, `error` is the error message.
    """
    loop = session.loop
    experiment = session.experiment
    scenario = session.scenario
    heuristics = experiment.compute_initial_rule_metrics()[1].heuristics if loop else ()
    # In gossip, no model is personalized, because there is no global model for it to differ from.
    personal_names = experiment.trainer.personal_tensor_names if experiment.gossip_settings is None else ()
    sizes = experiment.data.num_examples
    library = experiment.native_library
    machine = {**reproducible_numerics.set_reproducible_numerics(), "device": session.device}
    has_built_in = loop is not None and SAMPLING_VARIANCE not in loop.latest_results.get(REPLACED, ())
    final = loop.latest_results["final"] if loop else {}
    better = record_directions(session.catalog, final)
    declarations = record_declarations(session.catalog, final)
    # An earlier session may have had other data.
    is_data_hashed = session.is_new and status in FINISHED_STATUSES and has_unhashed_data(scenario)
    forecast = experiment.data.describe_forecast() if isinstance(experiment.data, EncodedTable) else None
    return {
        "status": status,
        "reason": (loop.stop_reason if loop else None) or error,
        **({"heuristics": [f"strategy.{option}" for option in heuristics]} if heuristics else {}),
        **({} if session.empty_run_warning is None else {"empty": session.empty_run_warning}),
        "objective_tv": summarize_bias(experiment) if loop else {},
        **(loop.summarize_features() if loop else {}),
        "run": session.run_id,
        **({"parent": experiment.branch.describe()} if experiment.branch else {}),
        **(session.outputs.warm_start.summarize() if session.outputs.warm_start else {}),
        "name": scenario.name,
        "strategy": scenario.strategy.name,
        "method": find_method_parts(scenario),
        "seed": scenario.seed,
        "clients": experiment.population.num_clients,
        "client_sizes": {"min": int(sizes.min()), "max": int(sizes.max())},
        "rounds": loop.last_round if loop else 0,
        "scenario_hash": session.scenario_hash,
        **({"frozen_sha256": frozen} if (frozen := experiment.trainer.frozen_sha256) else {}),
        "inputs": [_describe_input(file) for file in experiment.inputs],
        **({"unhashed": list(unhashed)} if (unhashed := list_plugins_without_source_file(scenario)) else {}),
        **({DATA_HASH_KEY: hash_data(experiment.data)} if is_data_hashed else {}),
        "schedule_hash": loop.schedule_hash.hexdigest() if loop else None,
        "params_sha256": hash_params(session.results[1]) if session.results else None,
        **({"personal_tensors": list(personal_names)} if personal_names else {}),
        "final": final,
        **({FORECAST: forecast} if forecast else {}),
        **({"better": better} if better else {}),
        **({"declared_metrics": declarations} if declarations else {}),
        **({"global_model": "incomplete"} if experiment.is_global_model_untrained else {}),
        **({"judged": dict(per_client.description)} if (per_client := experiment.client_evaluation) else {}),
        "probe": loop.latest_results.get("probe", {}) if loop else {},
        **(
            summarize_sampling_variance(experiment, experiment.sampling_variance, session.folder.path)
            if has_built_in
            else {}
        ),
        "timing": summarize_timing(loop.timing_history if loop else {}, session.startup_s),
        "peak_rss_bytes": session.peak_memory_bytes or peak_rss_bytes(),
        "engine": {**session.engine_description, "deterministic": requires_deterministic_gpu_kernels(scenario.engine)},
        "machine": machine | ({"native_vectors": describe_vectors()} if library else {}),
        "versions": find_software_versions(scenario) | ({"native_kernel": library} if library else {}),
        "store": session.outputs.store,
        "folder": os.path.abspath(session.outputs.home),
    }


def _describe_input(file: HashedInputFile) -> dict[str, Any]:
    """Return the summary.json entry for a run's input file: the scenario key that names it, its path and its hash."""
    role = {"what": file.role} if file.role else {}
    return {"key": ".".join(file.key), **role, "path": file.path, "sha256": file.sha256}
