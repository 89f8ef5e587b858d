"""Train one run: open its back end, write checkpoints, and roll back after failures."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import numpy.typing as npt

from fedsim.backends.grid import HostLostError, NodeGrid
from fedsim.backends.host_checks import NativeLibraryError
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.clients import gpu, mkl, reproducible_numerics
from fedsim.core import FedsimError, NonFiniteError, ScenarioError
from fedsim.core.config.input_files import describe_input_changes, rehash_input_files
from fedsim.core.contracts import Parameters
from fedsim.core.run_files import (
    COHORTS_FILE,
    ROUNDS_FILE,
)
from fedsim.data import Partitioned
from fedsim.data.npz import Npz
from fedsim.data.plugin import CustomData
from fedsim.data.reading.targets import find_target_warnings
from fedsim.engine.branch.point import join_cohorts, require_start
from fedsim.engine.checkpoint.location import locate_checkpoints
from fedsim.engine.checkpoint.storage import VerifiedCheckpoint, find_newest_checkpoint, write_checkpoint
from fedsim.engine.experiment import Experiment
from fedsim.engine.experiment.client_evaluation import ServerModels
from fedsim.engine.round.callbacks import Callbacks
from fedsim.engine.round.features import list_features
from fedsim.engine.round.loop import AnyRoundLoop, noop_round_phase_callback
from fedsim.engine.round.selection import RunSelection
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.engine.run.client_models import write_client_models
from fedsim.engine.run.doubts import build_doubt_notices
from fedsim.engine.run.model_files import write_model_files
from fedsim.engine.run.open_backend import create_training_loop, open_training_backend
from fedsim.engine.run.outputs import RunOutputs
from fedsim.engine.run.run_description import (
    describe_branch,
    describe_machine,
    explain_run_without_participants,
)
from fedsim.engine.run.storage_check import check_storage
from fedsim.engine.run.summary import build_summary
from fedsim.metrics import Notice
from fedsim.metrics.doubts import WARM_START
from fedsim.metrics.events import Event
from fedsim.metrics.main_metric import choose_test_score
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.sinks.console import ConsoleSink
from fedsim.metrics.summary_types import Summary
from fedsim.participation import compute_running_hash
from fedsim.run_folder.archive import upload_run_files
from fedsim.run_folder.formats.rounds import RoundsCsvWriter
from fedsim.run_folder.formats.summary import peak_rss_bytes
from fedsim.run_folder.migrations.checkpoints import migrate_machine
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.run_folder.trained_by import describe_releases
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import scenario_hash
from fedsim.scenario.plugins import (
    build_run_catalog,
    explain_plugin_or_out_of_memory_error,
    find_plugins,
    list_plugins_without_source_file,
)
from fedsim.scenario.sections import get_requested_device
from fedsim.system.remote_checkpoint_folder import Digests, RemoteCheckpointFolder
from fedsim.system.signals import Stopped, StopSignals

if TYPE_CHECKING:
    from flwr.serverapp import Grid

    from fedsim.backends.processes.fork_server import ForkServer
    from fedsim.backends.ray.session import RaySession

T = TypeVar("T")
log = logging.getLogger(__name__)

SAVE_AFTER_SIGNAL_S = 4.0
"""The seconds that a worker gets to save its clients' state after Ctrl-C or SIGTERM. SIGKILL may follow after ten."""
MAX_ROLLBACKS = 5
"""A run fails if it loses workers and returns to a checkpoint this many times without reaching a new round."""


class RunSession:
    """Executes a run from round 1 or from a checkpoint: starts the workers, trains, and writes the results.

    Parameters
    ----------
    experiment : the components of the run.
    folder : the locked run folder.
    run : the id of the run.
    signals : handles Ctrl-C and SIGTERM.
    sinks : additional destinations for the run's metrics and log events.
    restored_checkpoint : the checkpoint to continue from; None starts at round 1.
    is_new : whether the run is new, rather than resumed.
    ray, flower, fork_server : an open Ray session, Flower grid or fork server to use instead of starting one.
    on_phase : a function that is called before each phase of a round and each stage of writing a checkpoint. It lets
        callers time these, and lets tests simulate a crash.
    stop_after_round : ends the training after this round, without changing the scenario.
    hash : the scenario hash that a stored run keeps.
    callbacks : the user's callbacks.
    destination : if the run executes on another machine, the path to which its folder will be copied. The run's events
        are buffered until then.
    strict : whether to reject, rather than warn about, software or hardware that differs from the checkpoint's.
    mkl_branches : those of a stored run.
    """

    def __init__(
        self,
        experiment: Experiment,
        folder: RunFolder,
        run: str,
        signals: StopSignals,
        *,
        sinks: Sequence[Sink] = (),
        restored_checkpoint: VerifiedCheckpoint | None = None,
        is_new: bool = True,
        ray: RaySession | None = None,
        flower: Grid | None = None,
        fork_server: ForkServer | None = None,
        on_phase: Callable[[str, int], None] = noop_round_phase_callback,
        stop_after_round: int | None = None,
        hash: str | None = None,
        callbacks: Callbacks | None = None,
        destination: Path | None = None,
        strict: bool = False,
        mkl_branches: MklBranches | None = None,
    ) -> None:
        self.start_time = time.perf_counter()
        self.experiment = experiment
        self.scenario = experiment.scenario
        self.scenario_hash = hash or scenario_hash(self.scenario, experiment.inputs)
        self.folder = folder
        self.run_id = run
        self.signals = signals
        self.restored_checkpoint = restored_checkpoint
        self.last_saved_round = restored_checkpoint.round if restored_checkpoint else 0
        self.is_new = is_new
        self.ray = ray
        self.flower = flower
        self.fork_server = fork_server
        self.on_phase = on_phase
        self.stop_after_round = stop_after_round
        self.callbacks = callbacks or Callbacks()
        self.strict = strict
        self.device: str = get_requested_device(self.scenario.engine)
        """The requested device; once the hosts have started, `cpu` or the model names of their GPUs."""
        self.catalog = build_run_catalog(self.scenario)
        for sink in sinks:
            if isinstance(sink, ConsoleSink):
                sink.catalog = self.catalog
                sink.evaluate_every = self.scenario.evaluate.every
            if isinstance(sink, ConsoleSink) and experiment.task is not None:
                sink.add_note(experiment.task_choice.describe(), style="")
                sink.is_global_model_untrained = experiment.is_global_model_untrained
                sink.score = choose_test_score(experiment.task)
        self._stored_branches = mkl_branches or MklBranches()
        self.hosts_mkl_branch: str | None = None
        """The hosts' branch of MKL, if it is not this process's."""
        branches = mkl_branches or MklBranches(mkl.fix_branch())
        self.outputs = RunOutputs(
            self.scenario, folder, run, self.scenario_hash, sinks, destination, self.catalog, branches
        )
        self.recorder = self.outputs.recorder
        self.loop: AnyRoundLoop | None = None
        self.results: tuple[dict[str, npt.NDArray[Any]], Parameters] | None = None
        self.startup_s = 0.0
        self.peak_memory_bytes = 0
        self.empty_run_warning: str | None = None
        # A study loads the data before the session, and repeats these warnings when it reuses the run.
        self.data_warnings: list[str] = []
        self.num_rollbacks = self.num_notices = 0
        self.engine_description: dict[str, Any] = {}
        self.checkpoint_location = locate_checkpoints(self.scenario, folder.path.absolute(), run)
        """The location of the run's checkpoints. It is absolute, because hosts may have another working directory."""
        self.csv: RoundsCsvWriter | None = None
        self.inherited_events: Iterable[Event] | None = None
        """The parent's results, in the session that creates a branch."""

    @property
    def completed_rounds(self) -> int:
        """The number of rounds that the run has completed, including those before it was resumed."""
        return self.loop.last_round if self.loop else 0

    @property
    def last_restored_round(self) -> int:
        """The round after which the training continues."""
        return self.restored_checkpoint.round if self.restored_checkpoint else 0

    def run(self) -> Summary:
        """Train a run to its last round and return its summary. If the run fails, write summary.json before raising."""
        self.outputs.begin(self.experiment, self.inherited_events, self.last_restored_round)
        data = self.experiment.data
        status = "failed"
        error: BaseException | None = None
        if self.inherited_events is not None and (branch := self.experiment.branch):
            self._notice(describe_branch(branch), kind="branch", round=branch.round)
        if len(self.outputs.trained_by) > 1:
            self._notice(describe_releases(self.outputs.trained_by), kind="release")
        for item in list_plugins_without_source_file(self.scenario):
            self._notice(f"{item}: has no source file, so fedsim cannot detect changes to it", kind="unhashed")
        if self.outputs.warm_start:
            for line in self.outputs.warm_start.warnings:
                log.warning("%s", line)
                self._notice(line, kind=WARM_START)
        # Validation warns about the labels of a table. It does not load the user's arrays.
        if isinstance(self.scenario.data, Npz | CustomData) and isinstance(data, Partitioned):
            for line in find_target_warnings(data):
                self._notice(line, kind="data")
        with self.signals.install_handlers(), ExitStack() as shutdown:
            try:
                # The inner `handling` turns a plain `KeyboardInterrupt` into `Stopped`, which is caught below.
                with self.signals.install_handlers(), gpu.translate_gpu_errors():
                    status = self._open_backend_and_train(shutdown)
            except Stopped as stop:
                status = "interrupted"
                error = stop
                stop.args = (f"{stop.description} {self._describe_interruption()}",)
            except FedsimError as failure:
                status = "diverged" if isinstance(failure, NonFiniteError) else "failed"
                error = failure
            except Exception as failure:
                error = explain_plugin_or_out_of_memory_error(self.scenario, failure)
            finally:
                with self.signals.defer_signals():  # A signal here would leave the folder without a summary.
                    self._report_changed_inputs()
                    summary = build_summary(self, status, str(error) if error else None)
                    summary = self.outputs.finish(summary, self._write_models, self._notice)
        if error is not None:
            raise error
        return summary

    def _open_backend(self, stack: ExitStack) -> NodeGrid:
        """Start the hosts. If one lacks the native library, a new `auto` run starts them again with PyTorch."""
        notice = self._notice
        work = self.scenario.client
        stored = self._stored_branches
        mkl_branch = stored.hosts or stored.driver or mkl.get_users_branch()
        backend = open_training_backend(
            self.experiment, self.folder.path, self.ray, notice, self.flower, self.fork_server, mkl_branch
        )
        try:
            grid = stack.enter_context(backend)
        except NativeLibraryError as error:
            if not self.is_new or work.kernel == "native":
                raise
            notice(f"{error}. All hosts train with PyTorch, which is slower", kind="kernel")
            self._record_pytorch_kernel()
            return self._open_backend(stack)
        # Under `device: auto`, a cluster's hosts may have GPUs although this machine has none.
        if grid.device != "cpu" and self.experiment.native_library and self.is_new:
            self._record_pytorch_kernel()
        if (problem := self.experiment.trainer.library_problem) and grid.device == "cpu":
            notice(f"this run trains with PyTorch, which is slower, because {problem}", kind="kernel")
        self._record_mkl_branch(grid.mkl_branch)
        return grid

    def _record_mkl_branch(self, hosts: str | None) -> None:
        if hosts is None or mkl.uses_branch(hosts):
            stored = self._stored_branches.hosts
            if stored is not None and not mkl.uses_branch(stored):
                self.warn(f"the hosts' mkl_cbwr was {stored}; the results may not be bitwise identical")
            return
        self.hosts_mkl_branch = hosts
        if self.is_new:
            self.outputs.mkl_branches = replace(self.outputs.mkl_branches, hosts=hosts)
            self.outputs.write_metadata(self.experiment)

    def _record_pytorch_kernel(self) -> None:
        work = self.scenario.client
        self.scenario = replace(self.scenario, client=replace(work, began_on_pytorch=True))
        self.experiment = replace(self.experiment, scenario=self.scenario)
        self.outputs.write_metadata(self.experiment)

    def _open_backend_and_train(self, shutdown: ExitStack) -> str:
        """Start the workers, run the training rounds, and return the run's status, such as "completed".

        After the last round, Ctrl-C and SIGTERM are postponed so that the results can be written. They take effect
        when the caller closes `shutdown`, an `ExitStack`.
        """
        with ExitStack() as stack:
            grid = self._open_backend(stack)
            requested = self.device
            self.device = _despite_lost_hosts(grid, grid.get_device_name)
            if requested != "cpu":
                self._check_versions_against_checkpoint(["device"])
            reported = self.catalog.list_reported(*self.experiment.list_used_features_and_metrics())
            self.csv = csv = self.folder.open_rounds(self.catalog.list_columns(reported), self.catalog)
            stack.callback(csv.close)
            overlap = None
            if isinstance(grid, WorkerPoolGrid):  # The driver is idle while the hosts train, so it can evaluate.
                overlap = stack.enter_context(reproducible_numerics.create_background_thread("fedsim-evaluate"))
            environment = self.experiment.create_participation_simulator()
            self.loop = loop = create_training_loop(
                self.experiment,
                environment,
                overlap,
                grid.server_device,
                grid=grid,
                run_id=self.run_id,
                schedule_hash=environment.compute_running_hash(0),
                emit=self.recorder.emit,
                csv=csv,
                signals=self.signals,
                write_checkpoint=self._save_checkpoint,
                on_phase=self.on_phase,
                check_folder=self._check_folder,
            )
            custom_metrics = [metric for metric in map(self.catalog.require, reported) if metric.of is not None]
            loop.features = tuple(list_features(loop, custom_metrics, self.callbacks))
            _despite_lost_hosts(grid, partial(self._check_storage, grid))
            restore = partial(self._restore_training_state, loop, self.restored_checkpoint)
            _despite_lost_hosts(grid, partial(restore, discard_later=not self.is_new))
            for notice in build_doubt_notices(self.experiment, self.run_id):
                self.recorder.emit(notice)
            self.engine_description = grid.describe_backend_and_device()
            stack.callback(lambda: self.engine_description.update(grid.count_placements()))
            log.info("training: %s", self.engine_description.get("training"))
            self.startup_s = time.perf_counter() - self.start_time
            try:
                self._train_with_rollback(loop)
                with suppress(FedsimError):  # The results are complete without a host that is lost now.
                    self.engine_description["training"] = grid.describe_training()
                # Shutting down hosts takes a while, and a signal could save nothing more.
                shutdown.enter_context(self.signals.defer_signals())
            except KeyboardInterrupt:
                if loop.last_round > 0:
                    with (
                        self.signals.defer_signals(),
                        suppress(FedsimError),
                    ):  # The signal may have stopped the hosts too.
                        grid.set_wait_timeout(SAVE_AFTER_SIGNAL_S)
                        loop.report_background_evaluations(wait=True)
                        if self.scenario.strategy.resumable:
                            self._save_checkpoint()
                raise
            finally:
                self.peak_memory_bytes = peak_rss_bytes()  # Measured while the hosts are still running.
                if self.results is None:
                    with suppress(FedsimError):  # If a host was lost, its models are unavailable.
                        self.results = loop.collect_final_models()
            if loop.all_rounds_empty and loop.last_round:
                count = self.experiment.population.num_clients
                self.empty_run_warning = explain_run_without_participants(self.folder.path, self.scenario, count)
                if self.empty_run_warning is not None:
                    self._notice(self.empty_run_warning, kind="empty", round=loop.last_round)
            if loop.stop_reason is not None:
                self._notice(loop.stop_reason, kind=loop.status, round=loop.last_round)
            return loop.status

    def _check_storage(self, grid: NodeGrid) -> None:
        rounds = self.scenario.rounds
        every = self.scenario.checkpoint and self.scenario.checkpoint.every
        check_storage(
            self.experiment,
            grid,
            self.folder.path.absolute(),
            self.checkpoint_location,
            self.warn,
            needs_checkpoints=bool(every and every <= rounds) or self._needs_final_checkpoint(rounds),
            is_flower_app=self.flower is not None,
        )

    def _needs_final_checkpoint(self, last: int) -> bool:
        """Return whether a finished run must save a last checkpoint, so that it can be resumed for more rounds."""
        every = self.scenario.checkpoint and self.scenario.checkpoint.every
        return bool(every and last % every and last % self.scenario.evaluate.every == 0)

    def _train_with_rollback(self, loop: AnyRoundLoop) -> None:
        """Run the training rounds and fetch the final models, recovering from worker failures.

        If a worker fails and its clients' state is lost, training restarts from the latest checkpoint.
        """
        last_failure_round = -1  # The latest round in which a host was lost.
        while True:
            try:
                if last_failure_round >= 0:  # Inside the `try`, because another host may be lost during the restore.
                    loop.grid.replace_lost_hosts()
                    self._restore_training_state(loop, self.restored_checkpoint, discard_later=True)
                loop.train(self.scenario.rounds, self.stop_after_round)
                if loop.status == "completed" and self._needs_final_checkpoint(loop.last_round):
                    self._save_checkpoint()
                self.results = loop.collect_final_models()
                self._write_client_models(loop)
                return
            except HostLostError as error:
                # Reaching a new round resets the count.
                self.num_rollbacks = self.num_rollbacks + 1 if loop.last_round <= last_failure_round else 1
                last_failure_round = max(last_failure_round, loop.last_round)
                if self.num_rollbacks > MAX_ROLLBACKS:
                    raise
                if self.scenario.strategy.resumable:  # This session may have written newer checkpoints.
                    self.restored_checkpoint = find_newest_checkpoint(
                        self.checkpoint_location, self.run_id, self.scenario_hash, self.warn
                    )
                checkpoint_round = self.last_restored_round
                self._notice(
                    f"{error}; going back to round {checkpoint_round}", kind="rollback", round=loop.last_round + 1
                )

    def _write_client_models(self, loop: AnyRoundLoop) -> None:
        """Save the clients' personalized tensors to clients.npy, while the workers that hold them still run."""
        if not self.folder.holds_lock():
            return
        trainer = self.experiment.trainer
        count = self.experiment.population.num_clients
        models: ServerModels
        if isinstance(loop, ServerLoop):
            models = loop.strategy.list_models(loop.get_result())
            names = trainer.personal_tensor_names
        else:
            from fedsim.clients.gossip.node import OWN_MODELS

            # Without a server, every tensor is a client's own.
            layout = trainer.segments.full_layout
            models = [(OWN_MODELS, None)]
            names = layout.names + layout.buffers.writable_names
        write_client_models(self.folder.path, trainer, loop.grid, models, count, loop.last_round, names)

    def _restore_training_state(
        self, loop: AnyRoundLoop, saved: VerifiedCheckpoint | None, *, discard_later: bool
    ) -> None:
        """Reset the server and the clients to the checkpoint `saved`, or to their initial state if it is None.

        With `discard_later`, also discard the results of any rounds that ran after that checkpoint.
        """
        branch = self.experiment.branch
        require_start(branch, saved)
        saved = saved and saved.migrate_nodes(self.experiment.client_state)
        initial = loop.create_initial_state()
        plugins = [plugin.module for plugin in find_plugins(self.scenario).values()]
        loop.restore(initial if saved is None else saved.load_state(initial, self.experiment.population, plugins))
        loop.latest_results = {"final": {}, **(saved.manifest.found if saved else {})}
        round = loop.last_round
        # A hash cannot be rewound, so recompute it.
        if branch is None or branch.cohorts is None:
            loop.schedule_hash = loop.environment.compute_running_hash(round)
        else:
            loop.schedule_hash = compute_running_hash(join_cohorts(branch, self.experiment.process), round)
        if saved is not None or discard_later:  # The nodes of a new run are already empty.
            path = saved.location if saved else None
            path = path.absolute() if isinstance(path, Path) else path
            loop.grid.call_nodes("restore", dict.fromkeys(range(loop.grid.num_nodes), (path, round)))
        if discard_later:
            loop.cancel_background_evaluations()
            # Later rounds will be reported again. The rounds of a previous result are kept, because it may be restored.
            self.recorder.discard_rounds_after(
                self.run_id, max(round, self.outputs.backup.completed_rounds if self.outputs.backup else 0)
            )
            loop.csv.remove_rounds_after(round)

    def _save_checkpoint(self) -> None:
        """Write a checkpoint. The metrics up to its round are flushed to rounds.csv and the database first."""
        assert self.loop is not None
        self.recorder.flush()
        self.loop.csv.flush_to_disk()
        round = self.loop.last_round
        grid = self.loop.grid

        def save_nodes(folder: Path | RemoteCheckpointFolder) -> Digests:
            if isinstance(folder, RemoteCheckpointFolder):
                upload_run_files(folder, self.folder.path, self.experiment.inputs)
            replies = grid.call_nodes("save", dict.fromkeys(range(grid.num_nodes), (folder, round)))
            return {
                name: digest
                for digests in replies.values()
                if isinstance(digests, dict)
                for name, digest in digests.items()
            }

        write_checkpoint(
            self.checkpoint_location,
            self.loop.state,
            save_nodes,
            latest_results=self.loop.latest_results,
            run=self.run_id,
            round=round,
            scenario_hash=self.scenario_hash,
            versions=describe_machine(self.device, self.scenario),
            keep=self.scenario.checkpoint.keep if self.scenario.checkpoint else 1,
            on_step=lambda step: self.on_phase(step, round),
            kept_round=self.experiment.branch.round if self.experiment.branch else 0,
        )
        self.last_saved_round = round

    def _check_folder(self, round: int) -> None:
        """Check before each round that the run folder is still locked by this process and still has rounds.csv."""
        assert self.csv is not None
        self.folder.check_lock_held()
        if self.outputs.backup is not None and round == self.outputs.backup.completed_rounds:
            # The round may have had an extra, final evaluation.
            self.recorder.discard_rounds_after(self.run_id, round - 1)
        if self.csv.rewrite_file_if_missing():
            self._notice(f"{ROUNDS_FILE} was removed or replaced; it was written again", kind="folder", round=round)

    def _notice(self, text: str, kind: str = "notice", host: str | None = None, round: int | None = None) -> None:
        now = round
        if now is None:
            now = self.completed_rounds + 1 if self.loop and self.loop.is_training_state_loaded else 0
        self.num_notices += 1
        self.recorder.emit(
            Notice(run=self.run_id, round=now, kind=kind, text=text, host=host, attempt=self.num_notices)
        )

    def _report_changed_inputs(self) -> None:
        """Warn about input files that changed after the run read them."""
        for file in self.experiment.inputs:
            try:
                now = rehash_input_files([file])
            except ScenarioError:  # A missing file does not invalidate a finished run.
                self._notice(
                    f"{file}: can no longer be read; the run used the version that it read at the start", kind="input"
                )
                continue
            for line in describe_input_changes([file], now):
                self._notice(f"{line}; it changed during the run, but the run used the original version", kind="input")

    def warn(self, text: str) -> None:
        """Log a warning about the run's checkpoints or earlier results, and record it in the run's events."""
        self._notice(text, kind="checkpoint")

    def check_machine_matches_checkpoint(self) -> None:
        """Warn if a resumed run uses other software or hardware than the process that wrote its checkpoint.

        GPUs are compared later, once the workers have started.

        Raises
        ------
        ScenarioError : the software or hardware differs, and the run was resumed with `--strict`.
        """
        names = {
            *(self.restored_checkpoint.manifest.versions if self.restored_checkpoint else ()),
            *describe_machine(scenario=self.scenario),
        }
        self._check_versions_against_checkpoint(sorted(names if self.device == "cpu" else names - {"device"}))

    def _check_versions_against_checkpoint(self, names: Sequence[str]) -> None:
        now = describe_machine(self.device, self.scenario)
        stored = self.restored_checkpoint.manifest.versions if self.restored_checkpoint else {}
        before = reproducible_numerics.update_fingerprint(migrate_machine(stored, now), now)
        if not before:
            return
        for name in names:
            if before.get(name) != now.get(name):
                was = before.get(name, "unknown")
                value = now.get(name, "unknown")
                text = f"{name} was {was}, is {value}; the results may not be bitwise identical"
                if self.strict:
                    raise ScenarioError(f"{self.folder.path}: {text}; leave out --strict to resume anyway")
                self.warn(text)

    def _describe_interruption(self) -> str:
        """Return how far an interrupted run got, and the command that resumes it."""
        completed = self.completed_rounds
        when = f"after round {completed} of {self.scenario.rounds}" if completed else "before the first round was done"
        if self.outputs.backup is None or not self.outputs.backup.has_more_rounds_than_resumed_run(
            completed, "interrupted"
        ):
            effect = "continues the run" if self.scenario.strategy.resumable else "begins again at round 1"
            if self.scenario.strategy.resumable and self.last_saved_round < completed:
                when += ", but no checkpoint could be saved"
                effect = f"begins again at round {self.last_saved_round + 1}"
            return f"{when}; fedsim resume {self.folder.path} {effect}"
        previous = f"{self.outputs.backup.summary['status']} after {self.outputs.backup.completed_rounds} rounds"
        command = f"fedsim resume {self.folder.path} --rounds {self.scenario.rounds}"
        return f"{when}; the previous result was restored ({previous}); {command} continues the run"

    def _write_models(self) -> None:
        if self.results is not None:
            self.folder.write_params(self.results[0])
            write_model_files(self.experiment, self.results[0], self.folder)
        if not self.loop or not self.loop.is_training_state_loaded:
            return
        for feature in self.loop.features:
            if isinstance(feature, RunSelection):
                feature.save_cohorts(self.folder.path / COHORTS_FILE)


def _despite_lost_hosts(grid: NodeGrid, step: Callable[[], T]) -> T:
    """Repeat a step before the first round if a host is lost. The nodes have no state yet that the step relies on."""
    for _ in range(MAX_ROLLBACKS):
        with suppress(HostLostError):
            return step()
        grid.replace_lost_hosts()
        grid.has_lost_state = False
    return step()
