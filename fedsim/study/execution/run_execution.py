"""Plan and execute the runs of a study (a comparison or sweep), and reuse the runs that have already finished."""

from __future__ import annotations

import json
import logging
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.results.methods import name_run_folder
from fedsim.analysis.run_result import SUCCESS_STATUSES, RunResult
from fedsim.core import ClusterLostError, FedsimError, NoCheckpointError, NonFiniteError, ScenarioError
from fedsim.core.config.input_files import (
    HashedInputFile,
    describe_input_changes,
    require_unchanged_input_files,
    resolve_path,
)
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.file_formats import KEY, NewerFormatError, VersionedFormat
from fedsim.core.run_files import LOCK_FILE, METADATA_FILE, SPOOL_FILE
from fedsim.engine.run.data_hash import DataHasher, Digests, has_unhashed_data
from fedsim.engine.run.node_count import choose_node_count
from fedsim.metrics.output_paths import find_folder_of_original
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.discovery import PLAN_FILE, STUDY_METADATA_FILE
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.metadata import METADATA_ERRORS, FrozenWeightsHash, RunMetadata, read_study_metadata
from fedsim.run_folder.state import has_lock_file, has_scenario, is_branch, read_ending, read_json, was_cut_off_at_start
from fedsim.run_folder.user_files import find_user_files, require_free_names
from fedsim.run_folder.writer import RunFolder, wait_for_folder_locks
from fedsim.scenario import (
    AutoEngine,
    MultiprocessEngine,
    RayEngine,
    Scenario,
    hash_input_files,
    replace_paths_with_hashes,
    scenario_hash,
)
from fedsim.scenario.data_use import read_earlier_ids
from fedsim.scenario.default_nodes import unset_gpu_nodes
from fedsim.scenario.loading import use_python_objects_as_plugins
from fedsim.scenario.passwords import remember_passwords
from fedsim.scenario.plugins import (
    list_plugins_without_source_file,
    list_python_objects,
    record_in_memory_plugins,
    run_used_same_plugin_objects,
)
from fedsim.scenario.sections import Engine, get_requested_device, to_serial_engine
from fedsim.study.execution.cluster.connection import keep_ray_session_open
from fedsim.study.execution.run_sources import SourceCheck, describe_imports
from fedsim.study.execution.run_warnings import (
    UNCOUNTED,
    RunWarning,
    attribute_warnings,
    count_warnings,
    keep_warnings,
    repeat_data_warnings,
    repeat_warnings,
)
from fedsim.study.execution.stored_runs import (
    OUTDATED,
    UNHASHED_SECTIONS,
    announce_outdated_runs,
    announce_outdated_studies,
    get_label,
    has_same_settings,
    is_outdated,
)
from fedsim.study.shared_metrics import warn_of_unmeasured_metrics
from fedsim.system.files import (
    atomic_write,
    check_path_is_valid,
    is_temporary_name,
    remove_temporary_files,
    reporting_disk_errors,
)
from fedsim.system.garbage_collection import free_finished_runs
from fedsim.system.owned_files import require_own_state

if TYPE_CHECKING:
    from fedsim.backends.ray.session import RaySession
    from fedsim.core import ClientData
    from fedsim.engine.run.run import Run
    from fedsim.system.signals import StopSignals

log = logging.getLogger(__name__)

DATABASE_FILE = "fedsim.db"
STUDY_OUTPUTS = ("comparison.json", "sweep.csv", "phase.csv", DATABASE_FILE, "tuning", "card.json", "runs.jsonl")
"""The files and folders that a study writes next to its run folders."""
STUDY_STATE_FILES = (STUDY_METADATA_FILE, PLAN_FILE, ".recorded.json")
_warnings_by_files: dict[tuple[tuple[str, str], ...], list[str]] = {}
STUDY_FORMAT = VersionedFormat("study")
CRASH_EXIT_CODE = 1
"""The exit code of a run whose process died or that hit an internal error."""
SHUTDOWN_TIMEOUT_S = 30.0
"""How long a worker may take to save its runs after SIGTERM, before it is killed."""


@dataclass(frozen=True)
class PlannedRun:
    """One run of a comparison or sweep before it starts: its label, its scenario, and the hashes of its input files.

    A study already executes many runs in parallel. Where the scenario allows it, each run is therefore set up to train
    in a single process, instead of starting worker processes of its own.
    """

    label: str
    scenario: Scenario
    inputs: tuple[HashedInputFile, ...]
    cluster_address: str | None = field(init=False, default=None)
    entry: str = ""
    """In a comparison, the label of the run's entry."""
    setting: str = ""
    """The name of its setting under `across:`."""
    trial: Mapping[str, Any] | None = None
    """The values that it tries, if it is a run of tuning."""
    has_default_nodes: bool = field(init=False, default=False)
    """Whether the plan, and not the scenario, has chosen `engine.nodes`."""

    # A run trains directly in the study's worker process in three cases. (1) It has `engine.kind: auto`. (2) It uses a
    # GPU of this machine, and sets neither the hosts nor their share of a GPU. The worker then starts CUDA and uploads
    # the data only once for all its runs. (3) It runs on the Ray cluster at `cluster_address`, and sets neither the
    # number of hosts nor classes. If it needs GPUs or resources there, it keeps its engine, which says so.
    def __post_init__(self) -> None:
        engine = unset_gpu_nodes(self.scenario).engine
        if isinstance(engine, AutoEngine):
            engine = engine.equivalent_ray_engine or to_serial_engine(engine)
        if isinstance(engine, MultiprocessEngine | RayEngine) and _can_use_any_local_gpu(engine):
            engine = to_serial_engine(engine)
        if isinstance(engine, RayEngine) and engine.address != "local":
            if not isinstance(engine.hosts, int) and not engine.classes:
                object.__setattr__(self, "cluster_address", engine.address)
            if not engine.requests_hosts_gpus_or_resources:
                engine = to_serial_engine(engine)
        scenario = choose_node_count(replace(self.scenario, engine=engine), has_one_host=bool(self.cluster_address))
        object.__setattr__(self, "has_default_nodes", engine.nodes is None)
        object.__setattr__(self, "scenario", scenario)

    @classmethod
    def from_scenario(cls, label: str, scenario: Scenario) -> PlannedRun:
        """Return the plan for one run of a scenario, with hashes of its input files to detect later changes."""
        return cls(label, scenario, hash_input_files(scenario))


def _can_use_any_local_gpu(engine: MultiprocessEngine | RayEngine) -> bool:
    """Return whether fedsim may choose the GPU and the process in which a run trains.

    This is the case if the run uses a GPU of this machine, and its scenario sets neither the number of worker processes
    nor their resources.
    """
    if isinstance(engine, RayEngine) and (
        engine.address != "local" or engine.gpus_per_host or engine.resources or engine.classes
    ):
        return False
    return engine.hosts in (None, "auto", 1) and resolve_local_device(engine) == "cuda"


def resolve_local_device(engine: Engine) -> str:
    """Return the device, `cpu` or `cuda`, on which an engine trains on this machine."""
    device = get_requested_device(engine)
    if device != "auto":
        return device
    from fedsim.clients import gpu  # This loads PyTorch, which a process that only dispatches runs does not need.

    return "cuda" if gpu.list_visible_gpus() else "cpu"


@dataclass(frozen=True)
class ExecutableRun:
    """One run of a comparison or sweep that is ready to execute, with its output folder.

    Attributes
    ----------
    scenario, folder : the run's settings and output folder.
    inputs : the hashes of its input files at planning time.
    overwrite : whether to start from round 1 even if the folder has a checkpoint.
    cluster_address : the address of the Ray cluster to run on, if any.
    final_folder : the folder's final path, if the results will be copied to another machine.
    is_trial : whether it is a trial of tuning.
    passes : those that the study has made over lazy data; see `DataHasher`.
    """

    scenario: Scenario
    folder: Path
    inputs: tuple[HashedInputFile, ...] = ()
    overwrite: bool = False
    cluster_address: str | None = None
    final_folder: Path | None = None
    is_trial: bool = False
    passes: Mapping[str, str] = field(default_factory=dict)


JobsByIndex = dict[int, ExecutableRun]
"""The runs to execute, by their index in the comparison or sweep."""
ResultCallback = Callable[[int, RunResult], None]


def read_summary_or_empty(folder: Path) -> Summary:
    """Return the content of a run folder's summary.json, or an empty dict if the file is missing or unreadable."""
    try:
        return read_summary(folder)
    except ValueError:
        return {}


def compute_run_hash(scenario: Scenario, inputs: Sequence[HashedInputFile] = ()) -> str:
    """Return a short hash of a run's settings, which is used as the suffix of the run folder's name."""
    settings = serialize_config_value(scenario, later=False)
    return hash_scenario_sections({key: value for key, value in settings.items() if value is not None}, inputs)


def hash_scenario_sections(mapping: Mapping[str, Any], inputs: Sequence[HashedInputFile] = ()) -> str:
    """Return a short hash of a scenario's settings, ignoring its name and where its metrics are logged.

    >>> hash_scenario_sections({"name": "a", "seed": 1}) == hash_scenario_sections({"name": "b", "seed": 1})
    True
    """
    sections = {key: value for key, value in mapping.items() if key not in UNHASHED_SECTIONS}
    replace_paths_with_hashes(sections, inputs)
    return sha256(json.dumps(sections, sort_keys=True).encode()).hexdigest()[:8]


def lock_study_folder(out: str | Path | None, prefix: str, plan: Sequence[PlannedRun]) -> AbstractContextManager[Path]:
    """Open a study's folder as `open_study_folder` does. The default is `runs/<prefix>-<hash of the plan>`.

    The hash ignores the content of input files, so the folder stays when the data change.
    """
    keys = " ".join(compute_run_hash(planned.scenario) for planned in plan)
    name = f"{prefix}-{sha256(keys.encode()).hexdigest()[:8]}"
    if out is None and not Path("runs", name).exists():
        announce_outdated_studies(Path("runs").glob(f"{prefix}-{'[0-9a-f]' * 8}"))
    return open_study_folder(out, name)


def choose_run_folders(parent: Path, plan: Sequence[PlannedRun], sources: SourceCheck) -> list[Path]:
    """Return the output folder of each planned run, named after the run's label and a hash of its settings.

    A run that is outdated, whose sources have changed, or that was deleted from its database, stays as it is. The
    planned run gets a folder beside it.
    """
    # Imported here, so that a worker does not wait for the database libraries.
    from fedsim.store.deleted_runs import is_deleted
    from fedsim.store.run_folders import RunFolderReader

    folders: list[Path] = []
    with closing(RunFolderReader()) as reader:
        for run in plan:
            name = f"{name_run_folder(run.label)}-{compute_run_hash(run.scenario, run.inputs)}"
            number = 2
            path = parent / name
            while (
                path in folders
                or is_branch(path)
                or is_outdated(path)
                or is_deleted(reader, path)
                or find_changed_source(path, run, sources)
            ):
                path = parent / f"{name}-{number}"
                number = number + 1
            folders.append(path)
    return folders


def find_changed_source(folder: Path, planned: PlannedRun, sources: SourceCheck) -> str:
    """Say why the run in a folder may have had other data or imported code than the planned one, or return ""."""
    return sources.find_change(folder, planned.scenario, identify_data(planned.scenario, planned.inputs))


def find_finished_run(folder: Path, planned: PlannedRun, *, or_diverged: bool = False) -> RunResult | None:
    """Return the result of a planned run if it has already finished in `folder`, and None otherwise.

    Raises
    ------
    InputsChangedError : the model's frozen weights have changed since the run in `folder`.
    NewerFormatError : a newer fedsim wrote the folder.
    """
    try:
        frozen = RunMetadata.read(folder).frozen
    except METADATA_ERRORS:
        return None
    if frozen is not None:
        _check_frozen_weights_unchanged(folder, frozen, planned)
    try:
        summary = read_ending(folder)
    except ValueError:  # The file is not JSON, so fedsim did not write it.
        return None
    status = summary.get("status")
    # A run that met its stopping condition is complete, even with fewer rounds.
    is_complete = status == "stopped" or summary.get("rounds") == planned.scenario.rounds
    has_ended = (status in SUCCESS_STATUSES and is_complete) or (or_diverged and status == "diverged")
    has_same_hash = summary.get("scenario_hash") == scenario_hash(planned.scenario, planned.inputs)
    if has_ended and has_same_hash and run_used_same_plugin_objects(summary.get("run"), planned.scenario):
        return RunResult(folder, str(status), summary, was_reused=True)
    return None


def split_finished_and_pending_runs(
    parent: Path, plan: Sequence[PlannedRun], sources: SourceCheck, *, overwrite: bool
) -> tuple[dict[int, RunResult], JobsByIndex]:
    """Split a study's planned runs into those that already finished in the folder `parent` and those still to run.

    Returns two dicts: the results of the finished runs, and the pending runs, ready to execute. Both are keyed by the
    run's index in the list `plan`. If `overwrite` is True, all runs are pending.
    """
    finished = {}
    jobs = {}
    for index, (folder, planned) in enumerate(zip(choose_run_folders(parent, plan, sources), plan, strict=True)):
        if not overwrite and (result := find_finished_run(folder, planned)) is not None:
            finished[index] = result
            repeat_data_warnings(folder.name, result.summary)
        else:
            require_free_names(folder, find_user_files(folder))
            jobs[index] = ExecutableRun(
                planned.scenario,
                folder,
                planned.inputs,
                overwrite,
                planned.cluster_address,
                is_trial=planned.trial is not None,
                passes=_share_passes(planned, sources),
            )
    warn_of_unmeasured_metrics([(plan[index].scenario, result.summary) for index, result in finished.items()])
    return finished, jobs


def _share_passes(planned: PlannedRun, sources: SourceCheck) -> Mapping[str, str]:
    """Read lazy data here, so that no worker has to. A cluster may have other files under the same names."""
    if planned.cluster_address is not None:
        return {}
    scenario = planned.scenario
    if not sources.hasher.passes and getattr(scenario.data, "lazy", False) and has_unhashed_data(scenario):
        sources.digest(scenario, identify_data(scenario, planned.inputs))
    return sources.hasher.passes


def _check_frozen_weights_unchanged(folder: Path, stored: FrozenWeightsHash, planned: PlannedRun) -> None:
    """Check that a model's frozen (non-trainable) weights equal those of a saved run, before that run is reused."""
    # Imported here, because only models with frozen weights need PyTorch in this process.
    from fedsim.engine.experiment import build_experiment
    from fedsim.engine.run.frozen_weights import check_frozen_weights

    try:
        experiment = build_experiment(planned.scenario, None, planned.inputs)
    except FedsimError as error:  # The files may exist only on the cluster.
        log.warning("%s: cannot check whether the model's frozen weights have changed: %s", folder, error)
        return
    for line in check_frozen_weights(folder, stored, experiment, "use another --out, or --overwrite"):
        log.warning("%s: %s", folder, line)


def explain_why_runs_are_repeated(
    parent: Path, plan: Sequence[PlannedRun], outdated: Collection[Path], sources: SourceCheck
) -> list[str]:
    """Return, for each planned run, why an earlier run with its label cannot be reused, such as a changed input file.

    The reason is an empty string if there is no earlier run, or if the earlier run can be reused.
    """
    outdated_labels = {*map(get_label, outdated)}
    stored: dict[str, list[RunMetadata]] = {}
    if any(run.inputs or list_plugins_without_source_file(run.scenario) for run in plan):
        for folder, metadata in read_study_metadata(parent):
            if folder not in outdated:
                stored.setdefault(get_label(folder), []).append(metadata)

    def explain(planned: PlannedRun) -> str:
        label = name_run_folder(planned.label)
        same = [metadata for metadata in stored.get(label, ()) if has_same_settings(metadata, planned)]
        if not same:
            return OUTDATED if label in outdated_labels else ""
        if not run_used_same_plugin_objects(same[-1].run, planned.scenario):
            plugins = ", ".join(list_plugins_without_source_file(planned.scenario))
            return f"{plugins}: has no source file, so it may have changed"
        changes = describe_input_changes(same[-1].inputs or (), planned.inputs)
        return "; ".join(changes) or find_changed_source(same[-1].stored.folder, planned, sources)

    return [explain(run) for run in plan]


@contextmanager
def open_study_folder(out: str | Path | None, default: str) -> Iterator[Path]:
    """Create or reopen the output folder of a comparison or sweep, and lock it for the duration of a `with` block.

    The warnings of its runs are shown when the block ends, each of them once.

    Raises
    ------
    ScenarioError : the path is a file, a single run's folder, or a folder with unrelated contents.
    LockedError : another process is running a study there.
    """
    path = Path("runs") / default if out is None else check_path_is_valid(resolve_path(out), "--out")
    if path.exists() and not path.is_dir():
        raise ScenarioError(f"--out {path}: is a file, not a folder; choose another path")
    if path.is_dir():
        if has_scenario(path):
            raise ScenarioError(f"--out {path}: is the folder of a single run, not of a study; choose another folder")
        with suppress(*METADATA_ERRORS):
            STUDY_FORMAT.upgrade(json.loads((path / STUDY_METADATA_FILE).read_bytes()), path)
        # A study that is killed right at its start leaves only these, or their temporary files.
        first_files = (LOCK_FILE, STUDY_METADATA_FILE, PLAN_FILE)
        others = [item for item in path.iterdir() if item.name not in first_files and not is_temporary_name(item.name)]
        if others and not any((path / name).exists() for name in STUDY_OUTPUTS) and not any(map(has_scenario, others)):
            raise ScenarioError(f"--out {path}: the folder is not empty and contains no runs; choose another")
        require_own_state(path, STUDY_STATE_FILES)
    with reporting_disk_errors(path):
        path.mkdir(parents=True, exist_ok=True)
    lock = RunFolder(path)
    try:
        # Workers of a killed study may still be saving.
        wait_for_folder_locks(path, SHUTDOWN_TIMEOUT_S)
        clean_up_after_killed_study(path)
        announce_outdated_runs(path)
        atomic_write(path / STUDY_METADATA_FILE, json.dumps({KEY: STUDY_FORMAT.version}).encode())
        with keep_ray_session_open(), count_warnings():
            yield path
    finally:
        lock.release()


def clean_up_after_killed_study(path: Path) -> None:
    """Remove the temporary files of a killed comparison or sweep, and write its buffered metrics to the database."""
    remove_temporary_files(path)
    for spool in path.glob(f"*/{SPOOL_FILE}"):
        # Imported here, so that the database libraries load only if there are events to flush.
        from fedsim.store.sink import write_spool_file_to_its_database

        # The spool of a copy names the original's database.
        if find_folder_of_original(spool.parent, read_json(spool.with_name(METADATA_FILE))) is None:
            write_spool_file_to_its_database(spool)


def identify_data(scenario: Scenario, inputs: Sequence[HashedInputFile]) -> tuple[object, ...]:
    """Return all that a scenario's loaded data depends on."""
    return (
        scenario.data,
        scenario.loss_target_kind,
        scenario.validation,
        scenario.pooled,
        scenario.evaluate.test_reserve,
        (scenario.evaluate.clients, scenario.seed) if scenario.evaluate.shared_test else None,
        scenario.evaluate.held_out,
        scenario.task is not None and scenario.task.ignore_index is not None,
        None if scenario.task is None else scenario.task.positive,
        scenario.effective_data_seed,
        scenario.folder,
        read_earlier_ids(scenario),
        [file for file in inputs if file.key[0] == "data"],
    )


class SequentialScenarioRunner:
    """Run scenarios one after another. Use as a context manager.

    All runs share one Ray session, which opens on first use. The last run's data is cached, so that consecutive runs
    with the same seed load it only once.
    """

    def __init__(self, signals: StopSignals, max_hosts: int = 1) -> None:
        self._signals = signals
        self._max_hosts = max_hosts
        self._stack = ExitStack()
        self._session: tuple[str, RaySession] | None = None
        self._data: tuple[Any, ClientData] | None = None
        self._hasher = DataHasher()
        self._digests: Digests | None = None
        self._data_warnings: list[RunWarning] = []
        self._data_texts: list[str] = []

    def __enter__(self) -> SequentialScenarioRunner:
        return self

    def __exit__(self, *_: object) -> None:
        self._close_ray_session()

    def load_data(self, scenario: Scenario, inputs: Sequence[HashedInputFile]) -> ClientData:
        """Load a scenario's dataset. If the previous run used the same data, return the cached copy instead."""
        from fedsim.data.reading.table_parsing import keeping_parsed_table

        files = [file for file in inputs if file.key[0] == "data"]
        cache_key = identify_data(scenario, inputs)
        if self._data is None or self._data[0] != cache_key:
            self._data = None  # Free the old data first.
            require_unchanged_input_files(files, since="since this run was planned")
            self._data_warnings.clear()
            with keep_warnings(self._data_warnings), keeping_parsed_table():
                loaded = scenario.load_data()
            # A reader logs some warnings only once in a process, which may have been for an earlier runner.
            once = _warnings_by_files.setdefault(tuple((file.path, file.sha256) for file in files), [])
            once += [warning.text for warning in self._data_warnings if files and warning.run == UNCOUNTED]
            self._data_texts = [*dict.fromkeys([*once, *(warning.text for warning in self._data_warnings)])]
            require_unchanged_input_files(files)  # The files may have changed during loading.
            self._digests = None
            self._data = (cache_key, loaded)
        else:
            repeat_warnings(self._data_warnings)
        return self._data[1]

    def run_job(self, job: ExecutableRun, on_phase: Callable[[str, int], None] | None = None) -> RunResult:
        """Execute one run of a study. An unexpected exception is printed, and the run is reported as failed.

        `on_phase` is as for `execute_run`.
        """
        self._hasher.passes.update(job.passes)
        free_finished_runs()
        try:
            with attribute_warnings((job.final_folder or job.folder).name):
                return self.run(
                    job.scenario,
                    job.folder,
                    overwrite=job.overwrite,
                    inputs=job.inputs,
                    final_folder=job.final_folder,
                    on_phase=on_phase,
                )
        except Exception as error:
            traceback.print_exc()
            message = f"{type(error).__name__}: {error}"
            return RunResult(job.folder, "failed", read_summary_or_empty(job.folder), CRASH_EXIT_CODE, message)

    def run(
        self,
        scenario: Scenario,
        folder: Path,
        *,
        overwrite: bool = False,
        inputs: Sequence[HashedInputFile] | None = None,
        final_folder: Path | None = None,
        on_phase: Callable[[str, int], None] | None = None,
    ) -> RunResult:
        """Run a scenario, and save its results in `folder`.

        If the folder holds an interrupted run, that run is resumed, unless `overwrite` is set. `inputs` are the hashes
        that the input files had when the run was planned. The run fails if a file has changed since then.

        A `FedsimError` is reported in the result instead of being raised. Only an interrupt, such as Ctrl-C,
        propagates.
        """
        try:
            hashed_inputs = hash_input_files(scenario) if inputs is None else inputs
            run = self._run(scenario, folder, overwrite, hashed_inputs, final_folder, on_phase)
        except FedsimError as error:
            if isinstance(error, ClusterLostError):
                self._close_ray_session()  # The next run opens a new session.
            summary = read_summary(folder)
            status = "diverged" if isinstance(error, NonFiniteError) else "failed"
            return RunResult(folder, status, summary, error.exit_code, str(error))
        code = NonFiniteError.exit_code if run.status == "diverged" else 0
        error_text = str(run.summary.get("reason") or "the global model is no longer finite") if code else ""
        return RunResult(folder, run.status, run.summary, code, error_text)

    def _run(
        self,
        scenario: Scenario,
        folder: Path,
        overwrite: bool,
        inputs: Sequence[HashedInputFile],
        final_folder: Path | None,
        on_phase: Callable[[str, int], None] | None,
    ) -> Run:
        from fedsim.engine.run.run import Run, open_existing_run, open_new_run

        remember_passwords(scenario)
        data = self.load_data(scenario, inputs)
        if self._digests is None:
            self._digests = self._hasher.digest(scenario, data)
        common: Any = {
            "signals": self._signals,
            "data": data,
            "digests": self._digests,
            "ray": self._get_ray_session(scenario),
            "destination": final_folder,
        }
        if on_phase is not None:
            common["on_phase"] = on_phase
        exists = has_scenario(folder)
        if exists and not overwrite and _saved_run_used_same_python_plugins(folder, scenario):
            try:
                with ExitStack() as stack:
                    # Python objects are resolved only while the scenario is being read.
                    with use_python_objects_as_plugins(list_python_objects(scenario)):
                        existing = stack.enter_context(open_existing_run(folder, **common))
                    if isinstance(existing, Run):
                        return existing
                    existing.data_warnings = self._data_texts
                    return Run.from_session(existing, existing.run())
            except NewerFormatError:
                raise
            except (NoCheckpointError, ScenarioError):
                pass  # There is nothing to resume, so start from round 1.
        scenario = with_shared_results_database(scenario, folder)
        exists |= was_cut_off_at_start(folder)
        with open_new_run(scenario, out=folder, overwrite=exists, inputs=inputs, **common) as session:
            record_in_memory_plugins(session.run_id, scenario)
            session.outputs.sources = describe_imports(scenario)
            session.data_warnings = self._data_texts
            return Run.from_session(session, session.run())

    def _get_ray_session(self, scenario: Scenario) -> RaySession | None:
        engine = scenario.engine
        if not isinstance(engine, RayEngine):
            return None
        if self._session is None or self._session[0] != engine.address:
            from fedsim.backends.ray.session import open_ray_session

            self._close_ray_session()  # A process can have only one Ray session.
            opened = self._stack.enter_context(open_ray_session(engine.address, self._max_hosts))
            self._session = (engine.address, opened)
        return self._session[1]

    def _close_ray_session(self) -> None:
        self._session = None
        self._stack.close()


def _saved_run_used_same_python_plugins(folder: Path, scenario: Scenario) -> bool:
    """Return whether the run stored in a folder used the same in-memory Python objects (plugins) as `scenario`."""
    try:
        return run_used_same_plugin_objects(RunMetadata.read(folder).run, scenario)
    except METADATA_ERRORS:
        return False


def with_shared_results_database(scenario: Scenario, folder: Path) -> Scenario:
    """Return a copy of a scenario that logs its metrics to the same results database as standalone runs do.

    This is used for the runs of a comparison or sweep. For example, a run whose `folder` is `runs/my-sweep/run1` logs
    to `runs/fedsim.db`. The scenario is returned unchanged if it already names a database, or if the comparison or
    sweep has a database in its own folder.
    """
    parent = folder.absolute().parent
    if scenario.metrics.store is not None or (parent / DATABASE_FILE).exists():
        return scenario
    while has_lock_file(parent):  # This folder is a study, which may be nested in another.
        parent = parent.parent
    return replace(scenario, metrics=replace(scenario.metrics, store=str(parent / DATABASE_FILE)))


def estimate_max_worker_processes(scenarios: Sequence[Scenario]) -> int:
    """Return the largest number of worker processes (hosts) that any of the scenarios needs, without loading data."""

    def hosts(scenario: Scenario) -> int:
        clients = scenario.num_clients or scenario.engine.nodes or 1
        requested = scenario.count_hosts(clients)
        return scenario.count_nodes(clients) if requested == "auto" else requested

    return max(map(hosts, scenarios), default=1)
