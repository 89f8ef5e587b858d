"""Start or resume one run, and return its result as a `Run`."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.backends.host_checks import require_library
from fedsim.backends.processes.fork_server_prestart import prestart_fork_server
from fedsim.clients import mkl
from fedsim.core import FedsimError, NoCheckpointError, ScenarioError
from fedsim.core.config.input_files import HashedInputFile, resolve_path
from fedsim.core.run_files import CLIENT_MODELS_FILE, NEW_ID_NOTE, PARAMS_FILE, ROUNDS_FILE
from fedsim.core.strategy_traits import read_traits
from fedsim.engine.branch.point import require_start
from fedsim.engine.checkpoint.location import check_checkpoint_path, locate_checkpoints
from fedsim.engine.checkpoint.storage import find_newest_checkpoint, list_checkpoints
from fedsim.engine.experiment import build_experiment
from fedsim.engine.experiment.warnings import log_warnings
from fedsim.engine.round.callbacks import Callbacks
from fedsim.engine.round.loop import noop_round_phase_callback
from fedsim.engine.run.continuation import refuse_to_continue, require_same_jobs, require_same_reading
from fedsim.engine.run.data_hash import Digests
from fedsim.engine.run.folder import create_run_folder, list_optional_files, reopen_run_folder
from fedsim.engine.run.frozen_weights import check_frozen_weights
from fedsim.engine.run.gpu_hosts import require_cuda_if_requested
from fedsim.engine.run.mkl_worker import adopt_stored_branch, call_in_worker, explain_missed_branch
from fedsim.engine.run.node_count import choose_node_count
from fedsim.engine.run.outputs import require_same_data
from fedsim.engine.run.session import RunSession
from fedsim.engine.trained.unseen_tests import keep_tests_unseen
from fedsim.engine.trained.warm_start import reject_leaks
from fedsim.metrics import RoundDone, RunEnded, RunStarted, new_run_id
from fedsim.metrics.database_address import restore_password
from fedsim.metrics.output_paths import locate_database_from_summary, resolve_run_database_address
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.summary_types import Summary
from fedsim.metrics.validity import is_global_model_untrained
from fedsim.run_folder.backup import remove_results_backup
from fedsim.run_folder.checksums import has_rounds_csv_changed
from fedsim.run_folder.copies import find_original
from fedsim.run_folder.discovery import list_runs
from fedsim.run_folder.formats.client_values import read_client_values
from fedsim.run_folder.formats.models import has_client_models, read_client_model, read_params
from fedsim.run_folder.formats.rounds import count_complete_rounds, read_round_events
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.plugin_files import save_plugin_traceback
from fedsim.run_folder.previous_run import (
    PreviousRun,
    explain_missing_passwords,
    read_previous_run,
    reject_changed_overrides_on_resume,
)
from fedsim.run_folder.reader import read_scenario_text, read_settings
from fedsim.run_folder.state import FINISHED_STATUSES, UNFINISHED, has_lock_file, read_ending, read_run_id
from fedsim.run_folder.trained_by import continue_after, describe_releases
from fedsim.run_folder.user_files import require_free_names
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import Scenario, dump, scenario_hash, slugify
from fedsim.scenario.checks.warnings import explain_equal_client_weights
from fedsim.scenario.keywords import to_dotted_overrides
from fedsim.scenario.plugins import find_plugins
from fedsim.scenario.raw_scenario import Overrides
from fedsim.store.catching_up import catch_up, warn_if_behind
from fedsim.store.missing_rounds import resend_rounds_to_database
from fedsim.store.service_sink import check_service_token
from fedsim.system.files import check_path_is_valid, remove_temporary_files
from fedsim.system.garbage_collection import free_finished_runs
from fedsim.system.signals import StopSignals, get_stop_signals
from fedsim.system.versions import read_package_versions

if TYPE_CHECKING:
    import numpy.typing as npt
    import pandas as pd
    from flwr.serverapp import Grid
    from matplotlib.figure import Figure
    from torch import nn

    from fedsim.backends.processes.fork_server import ForkServer
    from fedsim.backends.ray.session import RaySession
    from fedsim.core import ClientData
    from fedsim.engine.trained.model import TrainedModel

log = logging.getLogger("fedsim")

_MODEL = "_model"
"""Where a `Run` keeps the config of a custom model, which may exist only in this process."""


@dataclass(frozen=True)
class Run:
    """The result of a run, as returned by `fedsim.run`, `resume`, `branch` and `open_run`.

    Attributes
    ----------
    id : the run's id in the database.
    folder : the absolute path of the run folder.
    store : the absolute path or URL of the database that holds its metrics.
    summary : the content of summary.json.

    Examples
    --------
    ::

        run = fedsim.run("scenarios/quickstart.yaml", rounds=20)
        print(run.status, run.final["test_accuracy"])
        run.plot().savefig("curves.png")
    """

    id: str
    folder: Path
    store: str
    summary: Mapping[str, Any] = field(repr=False)

    @classmethod
    def from_session(cls, session: RunSession, summary: Summary) -> Run:
        """Create the result object of a finished run from its summary and the `RunSession` that executed it."""
        run = cls(session.run_id, session.folder.path.absolute(), restore_password(session.outputs.store), summary)
        if "model.name" in find_plugins(session.scenario):
            vars(run)[_MODEL] = session.scenario.model
        return run

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != _MODEL}

    @property
    def status(self) -> str:
        """How the run ended: "completed", "stopped", "diverged", "interrupted" or "failed"; or else "unfinished"."""
        return str(self.summary["status"])

    @property
    def final(self) -> Mapping[str, float]:
        """The metrics of the run's last evaluation by name, such as `test_accuracy`."""
        final: Mapping[str, float] = self.summary["final"]
        return final

    @cached_property
    def rounds(self) -> pd.DataFrame:
        """The run's metrics, one row per round and metric, with the columns of `fedsim.load`."""
        from fedsim.analysis.frames import load, load_run

        if read_run_id(self.folder) != self.id:
            return load(self.store, runs=[self.id])
        return load_run(self.folder)

    @cached_property
    def clients(self) -> pd.DataFrame:
        """One row for each client, with the columns `client`, `examples` and `participations`.

        Where the run has them, there are also `name`, `group`, `probability`, `influence`, and the scores of the last
        evaluation, such as `accuracy`. The guide to per-client evaluation lists all columns.
        """
        from fedsim.analysis.client_frame import load_clients

        return load_clients(self._require_folder())

    @cached_property
    def classes(self) -> pd.DataFrame:
        """One row for each class by name, with the final model's `test_examples`, `recall` and `precision`.

        `data_share` is the class's share if all clients reply, and `training_share` its share among those that did, as
        in the label shift. An undefined value is NaN. Several binary labels have one row each. The frame is empty
        for other tasks, if the global model is untrained, and if the run ended before release 0.12.
        """
        from fedsim.analysis.class_frame import build_class_frame

        return build_class_frame(self.summary)

    def load_model(self, client: int | str | None = None, **objects: Any) -> nn.Module:
        """Return the trained model on the CPU, in evaluation mode.

        If a custom model's file has changed, its copy in the run's folder is imported. Only a folder of release 0.8 or
        earlier needs the run's data.

        Parameters
        ----------
        client : the position or the name of the client whose own model to load; see `client_params`. The default is
            the global model, which in gossip and with clusters is the mean model.
        objects : after `open_run`, the Python objects that have no file, as in `fedsim.resume`.

        Raises
        ------
        ScenarioError : the run has no saved model or no such client, or a file that the model needs has changed.

        Examples
        --------
        ::

            logits = fedsim.open_run("runs/short").load_model()(images)
        """
        from fedsim.models.modules.input_output_hooks import remove_input_output_hooks

        model = self._read_model(dict(to_dotted_overrides(objects)))
        module = self._build_module(model, model.find_client(client))
        remove_input_output_hooks(module)
        return module

    def predict(self, data: Any, client: int | str | None = None, **objects: Any) -> pd.DataFrame:
        """Apply the trained model to raw data, which are encoded and scaled as the run's own were.

        Parameters
        ----------
        data : new data in the form that the run read: a frame, or a table's file or folder, whose columns are matched
            by name; or an array, an .npy file, or an .npz file or a dict with the array `x`.
        client : the position or the name of the client whose own model to use. Rows that name no client are its own.
        objects : as in `load_model`, and keys that say how to read a table, such as `data__decimal="comma"`.

        Returns
        -------
        A frame with one row for each input row. `prediction` holds the class, or the value in the label's unit, and a
        classifier adds `probability_CLASS`. With `data.window`, there is one row for each window, with its `client`,
        and the `time` and the position (`row`) of its last row.

        Raises
        ------
        ScenarioError : the data do not fit the run, or its task is neither classification nor regression.

        Examples
        --------
        ::

            risks = fedsim.open_run("runs/patients").predict("new.csv")["prediction"]
        """
        from fedsim.engine.trained.prediction import READING_KEYS, predict

        keys = dict(to_dotted_overrides(objects))
        reading = {key: keys.pop(key) for key in READING_KEYS if key in keys}
        model = self._read_model(keys)
        position = model.find_client(client)
        if client is None and self.final.get("num_clusters", 1) > 1:
            log.warning("warning: this is the mean of the clusters' models, which the run did not score; name a client")
        module = self._build_module(model, position)
        return predict(model, module, data, position, reading)

    def _read_model(self, objects: Mapping[str, Any]) -> TrainedModel:
        from fedsim.engine.trained.model import TrainedModel

        return TrainedModel.read(self._require_folder(), objects, vars(self).get(_MODEL))

    def _build_module(self, model: TrainedModel, client: int | None) -> nn.Module:
        arrays = read_params(self.folder) if client is None else self.client_params(client)
        if client is None and is_global_model_untrained(self.summary):
            log.warning("warning: the global model's private parameters are untrained; name a client")
        if client is not None and model.record["model"]["own_predictor"]:
            log.warning(
                "warning: the personal scores come from the method's own `predict`, such as FedProto's nearest "
                "prototype, whose state is not saved; this model predicts with its last layer, and may score otherwise"
            )
        if self.status not in ("completed", "stopped"):
            log.warning("warning: the model is not fully trained, because the run's status is %s", self.status)
        return model.build_module(arrays)

    def _require_folder(self) -> Path:
        if read_run_id(self.folder) != self.id:
            raise ScenarioError(f"{self.folder}: no longer holds run {self.id}; if it has moved, use fedsim.open_run")
        return self.folder

    @cached_property
    def client_values(self) -> pd.DataFrame:
        """The rule's values for each client in the evaluated rounds. Columns: round, client, metric, value."""
        return read_client_values(self.folder)

    def client_params(self, client: int) -> dict[str, npt.NDArray[Any]]:
        """Return a client's whole model after the last round, read from the run folder.

        The model depends on the personalization method:

        - Without personalization, it is the global model.
        - With private tensors, as in FedPer, it combines the server's shared tensors with the client's private ones.
          If the client never trained, its private tensors have their initial values.
        - With Ditto, APFL or pFedMe, it is the client's personal model.
        - In gossip, it is the client's own model after the last averaging.

        The `personal_*` metrics evaluate this model. Any fine-tuning for the evaluation is not included here.

        Parameters
        ----------
        client : the client's id, from 0.

        Returns
        -------
        A dict of NumPy arrays with the same keys as the model's `state_dict()` and the result file params.npz.

        Raises
        ------
        ScenarioError : there is no such client, or the run has not finished.

        Examples
        --------
        ```py
        module.load_state_dict({name: torch.from_numpy(value) for name, value in run.client_params(3).items()})
        ```
        """
        # Only a run without a server measures the distance.
        has_peers = "consensus_distance" in self.summary.get("final", {})
        if has_peers and self.summary.get("params_sha256") and not has_client_models(self.folder):
            raise ScenarioError(
                f"strategy: this gossip run has no {CLIENT_MODELS_FILE}, because an earlier release wrote it; "
                f"read the client's row of the array `nodes` in {self.folder / PARAMS_FILE}"
            )
        personalized = has_peers or self.summary.get("personal_tensors") is not None
        model = read_client_model(self.folder, client, self.summary["clients"], personalized=personalized)
        return {name: array for name, array in model.items() if not has_peers or name != "nodes"}

    def plot(self) -> Figure:
        """Return a Matplotlib figure of the run's main metrics over the rounds."""
        from fedsim.analysis.notebook import plot_run

        return plot_run(self.summary, self.rounds)

    def __repr__(self) -> str:
        name = self.summary.get("name")
        rounds = self.summary.get("rounds", 0)
        return f"Run({self.id}, {name}, {self.status} after {rounds} rounds, {self.folder})"

    def _repr_html_(self) -> str:
        from fedsim.analysis.notebook import render_run_html

        return render_run_html(self.id, str(self.folder), self.summary)


def open_run(folder: str | os.PathLike[str]) -> Run:
    """Return the run in a folder, without training, writing or loading its plugins.

    Parameters
    ----------
    folder : the run's folder. It may have been moved, and its database may be gone.

    Returns
    -------
    Run : the stored results. A run or an extension that is training, or was killed, is "unfinished".

    Raises
    ------
    ScenarioError : the folder holds no run, or its summary is damaged.

    Examples
    --------
    ::

        fedsim.open_run("runs/short").clients.nsmallest(5, "participations")
    """
    path = check_path_is_valid(resolve_path(folder), "the run's folder").absolute()
    if (run := read_run_id(path)) is None:
        inner = min(list_runs(path), default=None)
        raise ScenarioError(f"{path}: is not a run folder" + (f"; open one such as {inner}" if inner else ""))
    summary = read_ending(path)
    if not summary:
        from fedsim.store.run_folders import read_run_record

        record = read_run_record(path, vector_round=0)
        summary = {
            "run": record.started.run,
            "name": record.started.name,
            "strategy": record.started.strategy,
            "seed": record.started.seed,
            "folder": record.started.folder,
            "clients": record.started.num_clients,
            "rounds": record.last_round,
            "status": UNFINISHED,
            "final": {},
        }
    configured = (read_settings(path).get("metrics") or {}).get("store")
    store = locate_database_from_summary(path, summary) or resolve_run_database_address(path, configured)
    return Run(run, path, restore_password(store), summary)


def execute_run(
    scenario: Scenario,
    *,
    out: str | Path | None = None,
    overwrite: bool = False,
    sinks: Sequence[Sink] = (),
    signals: StopSignals | None = None,
    data: ClientData | None = None,
    inputs: Sequence[HashedInputFile] | None = None,
    ray: RaySession | None = None,
    flower: Grid | None = None,
    fork_server: ForkServer | None = None,
    on_phase: Callable[[str, int], None] = noop_round_phase_callback,
    callbacks: Callbacks | None = None,
    note: Callable[[str], None] | None = None,
) -> Run:
    """Run a scenario from round 1 to its end.

    Parameters
    ----------
    out, overwrite : the run folder, and whether to replace a run in it.
    sinks : additional destinations for the run's metrics and log events.
    data, inputs : data that is already loaded, and the hashes of its input files. Several runs can share them.
    ray : an open Ray session to use instead of starting one.
    flower : Flower's connection to the nodes (its `Grid`), if this run executes inside a Flower app.
    fork_server : a running helper process that starts worker processes quickly by forking.
    on_phase : is called before each phase of each round, with the phase's name and the round.
    callbacks : the user's callbacks.
    note : receives the remarks about the scenario that depend on its data.

    Raises
    ------
    FedsimError : the run failed. If it had started, its summary has been written.
    Stopped : a signal interrupted the run. Its summary has been written.
    """
    scenario = choose_node_count(scenario)
    with (
        prestart_fork_server(scenario) if fork_server is None else nullcontext(fork_server) as parent,
        open_new_run(
            scenario,
            out=out,
            overwrite=overwrite,
            sinks=sinks,
            signals=signals,
            data=data,
            inputs=inputs,
            ray=ray,
            flower=flower,
            on_phase=on_phase,
            fork_server=parent,
            callbacks=callbacks,
        ) as session,
    ):
        if note is not None and (text := explain_equal_client_weights(scenario, session.experiment.data.num_examples)):
            note(text)
        return Run.from_session(session, session.run())


@contextmanager
def open_new_run(
    scenario: Scenario,
    *,
    out: str | Path | None = None,
    overwrite: bool = False,
    data: ClientData | None = None,
    inputs: Sequence[HashedInputFile] | None = None,
    signals: StopSignals | None = None,
    digests: Digests | None = None,
    **options: Any,
) -> Iterator[RunSession]:
    """Create and lock the folder of a new run, and yield the `RunSession` with which the caller trains it."""
    if scenario.branch is not None:
        text = "this is the scenario of a branch, which needs its parent's state"
        raise ScenarioError(f"branch: {text}; use `fedsim resume`, or add `--set branch=null` to train from round 1")
    require_cuda_if_requested(scenario.engine)
    # The driver of a study on a cluster has checked the token, and keeps it.
    if options.get("destination") is None:
        check_service_token(scenario.metrics.service, scenario.metrics.token_env)
    free_finished_runs()
    # A caller with loaded data, such as a study, has already set these keys.
    if data is None:
        (scenario,) = keep_tests_unseen([scenario])
    experiment = build_experiment(scenario, data, inputs)
    reject_leaks(experiment, digests, is_remote=options.get("destination") is not None)
    log_warnings(experiment)
    mkl.warn_of_missed_default()
    check_checkpoint_path(scenario)  # An invalid path must not leave an empty run folder behind.
    default = f"{slugify(scenario.name)}-{scenario_hash(scenario, experiment.inputs)[:8]}"
    folder = create_run_folder(
        out, default, overwrite=overwrite, inputs=experiment.inputs, optional=list_optional_files(experiment)
    )
    with holding_run_folder(folder, options.get("destination")):
        session = RunSession(experiment, folder, new_run_id(), signals or get_stop_signals(), **options)
        session.outputs.digests = digests
        yield session


@contextmanager
def holding_run_folder(folder: RunFolder, destination: Path | None) -> Iterator[RunFolder]:
    """Yield a locked run folder and unlock it afterward. If a plugin fails meanwhile, save its traceback there."""
    try:
        yield folder
    except FedsimError as error:
        save_plugin_traceback(folder, error, destination)
        raise
    finally:
        folder.release()


def resume(
    path: str | Path,
    *,
    rounds: int | None = None,
    strict: bool = False,
    sinks: Sequence[Sink] = (),
    signals: StopSignals | None = None,
    data: ClientData | None = None,
    ray: RaySession | None = None,
    on_phase: Callable[[str, int], None] = noop_round_phase_callback,
    repeated_overrides: Overrides = (),
) -> Run:
    """Resume the run in a folder. The result is the same as if the run had never stopped.

    A finished run is returned unchanged.

    Parameters
    ----------
    rounds : a larger number of rounds. No other change to the scenario is allowed.
    strict : whether to reject, rather than warn about, software or hardware that may change the results.
    repeated_overrides : scenario values that the run was started with and that the caller passes again. They must
        be unchanged.
    sinks, data, ray, on_phase : as for `execute_run`.

    Raises
    ------
    ScenarioError : there is no run, its scenario or an input file has changed, or `strict` found a difference.
    NoCheckpointError : the run has checkpoints, but none can be used.
    """
    if data is None and ray is None and on_phase is noop_round_phase_callback:
        call = partial(resume, path, rounds=rounds, strict=strict, repeated_overrides=repeated_overrides)
        if run := call_in_worker(resolve_path(path), call, objects=repeated_overrides, sinks=sinks, signals=signals):
            return run
    with open_existing_run(
        path,
        rounds=rounds,
        strict=strict,
        sinks=sinks,
        signals=signals,
        data=data,
        ray=ray,
        on_phase=on_phase,
        repeated_overrides=repeated_overrides,
    ) as session:
        run = session if isinstance(session, Run) else Run.from_session(session, session.run())
    warn_if_behind(run.folder, run.store)
    return run


@contextmanager
def open_existing_run(
    path: str | Path,
    *,
    rounds: int | None = None,
    strict: bool = False,
    signals: StopSignals | None = None,
    data: ClientData | None = None,
    repeated_overrides: Overrides = (),
    **options: Any,
) -> Iterator[RunSession | Run]:
    """Lock the folder of an earlier run, and yield a session object with which the caller resumes the training.

    If the run is already finished, yield its result instead. For the parameters and errors, see `resume`.
    """
    # Check this first, because locking creates the file.
    was_killed = has_lock_file(resolve_path(path))  # If so, the summary may be that of a previous result.
    with holding_run_folder(reopen_run_folder(path), options.get("destination")) as folder:
        remove_temporary_files(folder.path)  # With the lock held, no other process is writing them.
        mkl_branches = adopt_stored_branch(folder.path)
        if problem := explain_missing_passwords(folder.path, repeated_overrides):
            yield _open_if_ended(folder.path, rounds, problem)
            return
        if (folder.path / NEW_ID_NOTE).exists():
            from fedsim.engine.run.copies import finish_separation

            finish_separation(folder.path, read_previous_run(folder.path).scenario)
        previous = read_previous_run(folder.path)
        reject_changed_overrides_on_resume(folder.path, previous.scenario, repeated_overrides)
        scenario = previous.scenario if rounds is None else previous.extend_scenario_to_rounds(rounds)
        summary = read_summary(folder.path)
        if _has_ended(summary, scenario.rounds):
            store = locate_database_from_summary(folder.path, summary) or resolve_run_database_address(
                folder.path, scenario.metrics.store
            )
            if summary.get("store") and options.get("destination") is None:
                catch_up(folder.path, store)
                resend_rounds_to_database(store, *_rebuild_run_events(previous, folder.path, store, summary))
            remove_results_backup(folder.path)  # A process may have been killed just before it removed the backup.
            yield Run(previous.run_id, folder.path.absolute(), restore_password(store), summary)
            return
        require_cuda_if_requested(scenario.engine)
        require_library(previous.library, f"{folder.path} cannot be resumed, because this machine")
        with previous.metadata.naming_its_release():
            experiment = build_experiment(scenario, data, previous.inputs, branch=previous.branch, is_stored=True)
        require_same_reading(previous.metadata, experiment)
        digests = require_same_data(folder.path, experiment, options.pop("digests", None))
        require_free_names(folder.path, folder.user_files, list_optional_files(experiment))
        frozen_warnings = check_frozen_weights(
            folder.path, previous.frozen_weights, experiment, "start a new run with `fedsim run`"
        )
        # On a cluster, the driver has separated a copy already.
        original = find_original(folder.path) if options.get("destination") is None else None
        checkpoints = locate_checkpoints(scenario, folder.path.absolute(), previous.run_id)
        session = RunSession(
            experiment,
            folder,
            previous.run_id if original is None else new_run_id(),
            signals or get_stop_signals(),
            is_new=False,
            hash=previous.scenario_hash,
            strict=strict,
            mkl_branches=mkl_branches,
            **options,
        )
        session.outputs.digests = digests
        if isinstance(session.checkpoint_location, Path):
            remove_temporary_files(session.checkpoint_location)
        else:
            check_checkpoint_path(scenario)
        # A strategy with internal state cannot use a checkpoint, although earlier releases wrote them.
        first_unusable = previous.find_round_to_rerun_when_extending(scenario) if scenario.strategy.resumable else 0
        recorded_rounds = count_complete_rounds(folder.path)
        # `before` is exclusive. A checkpoint can be used only if rounds.csv reaches its round.
        before = recorded_rounds + 1 if first_unusable is None else min(recorded_rounds + 1, first_unusable)
        session.restored_checkpoint = find_newest_checkpoint(
            checkpoints, previous.run_id, previous.scenario_hash, session.warn, before
        )
        if session.restored_checkpoint is None and first_unusable and previous.metadata.began_in_earlier_release:
            # Another release's rounds cannot be repeated, so the run keeps the evaluation of its former last round.
            session.restored_checkpoint = find_newest_checkpoint(
                checkpoints, previous.run_id, previous.scenario_hash, session.warn, recorded_rounds + 1
            )
        require_start(previous.branch, session.restored_checkpoint)
        if session.restored_checkpoint is None and first_unusable is None and list_checkpoints(checkpoints):
            raise NoCheckpointError(
                f"{folder.path}: cannot resume, because {ROUNDS_FILE} holds only {recorded_rounds} complete rounds and "
                "every checkpoint is from a later round; restore the file, or start again with `fedsim run --overwrite`"
            )
        if (
            session.restored_checkpoint is None
            and first_unusable is None
            and previous.should_have_checkpoint(folder.path)
        ):
            raise NoCheckpointError(
                f"{folder.path}: the run's checkpoints are missing; start again with `fedsim run --overwrite`"
            )
        require_same_jobs(previous.metadata, experiment, session.restored_checkpoint)
        is_finished = summary.get("status") in FINISHED_STATUSES
        if session.restored_checkpoint is None and is_finished and previous.metadata.began_in_earlier_release:
            reason = "finds no checkpoint to continue from, and would replace the stored results with its own"
            raise refuse_to_continue(previous.metadata, reason)
        if session.restored_checkpoint is None and recorded_rounds:
            could_checkpoint = scenario.strategy.resumable and not scenario.checkpoint
            advice = (
                "; set `checkpoint: {every: N}` to let future runs resume where they stopped"
                if could_checkpoint
                else ""
            )
            session.warn(f"there is no checkpoint to resume from: the run begins again at round 1{advice}")
        if not was_killed and has_rounds_csv_changed(folder.path, summary):
            session.warn(f"{ROUNDS_FILE} was altered after the run ended; its existing rows are kept as they are")
        missed = explain_missed_branch(mkl_branches)
        trained_by = continue_after(previous.metadata.trained_by, session.last_restored_round)
        if len(trained_by) > 1 and not options.get("sinks"):
            log.warning("%s: %s", folder.path, describe_releases(trained_by))
        for line in (*frozen_warnings, *missed):
            session.warn(line)
            # A call from Python has no console that would show the run's events.
            if not options.get("sinks"):
                log.warning("%s: %s", folder.path, line)
        if previous.unhashed_inputs:
            session.warn(
                f"{', '.join(previous.unhashed_inputs)}: not hashed when the run began, so changes cannot be detected"
            )
        session.check_machine_matches_checkpoint()
        if original is not None:
            with session.signals.defer_signals():
                from fedsim.engine.run.copies import separate_copy

                separate_copy(folder.path, original, scenario, session.run_id)
        yield session


def _has_ended(summary: Summary, rounds: int) -> bool:
    finished = summary.get("status") in FINISHED_STATUSES and summary.get("rounds", 0) >= rounds
    return finished or summary.get("status") in ("stopped", "diverged")


def _open_if_ended(folder: Path, rounds: int | None, problem: str) -> Run:
    """Return a run without loading its plugins. Raise ScenarioError with the `problem` if it would have to train."""
    written = re.search(r"^rounds: *(\d+)", read_scenario_text(folder)[0], re.MULTILINE)
    if written is None or not _has_ended(read_ending(folder), max(rounds or 0, int(written[1]))):
        raise ScenarioError(problem)
    run = open_run(folder)
    catch_up(folder, run.store)
    return run


def _rebuild_run_events(
    previous: PreviousRun, folder: Path, store: str, summary: Summary
) -> tuple[RunStarted, list[RoundDone], RunEnded]:
    """Rebuild the log events of a finished run (start, each round, end) from the files in its run folder."""
    scenario = previous.scenario
    started = RunStarted(
        run=previous.run_id,
        name=scenario.name,
        strategy=read_traits(scenario.strategy).name,
        seed=scenario.seed,
        num_clients=int(summary.get("clients", 0)),
        rounds=scenario.rounds,
        scenario=dump(scenario),
        scenario_hash=previous.scenario_hash,
        versions=summary.get("versions") or read_package_versions(),
        folder=os.path.abspath(folder),
        store=store,
    )
    ended = RunEnded(run=previous.run_id, status=str(summary["status"]), summary=summary)
    return started, read_round_events(previous.run_id, folder), ended
