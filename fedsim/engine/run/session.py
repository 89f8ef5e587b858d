"""A run in the making: opens what it needs, trains, saves, rolls back, and leaves the folder in order."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy.typing as npt

from fedsim.backends.grid import HostLostError
from fedsim.backends.hosted_grid import HostedGrid
from fedsim.clients import gpu
from fedsim.core import FedsimError, NonFiniteError, ScenarioError
from fedsim.core.config.inputs import changes, renewed
from fedsim.core.contracts import Parameters
from fedsim.data import Partitioned
from fedsim.data.npz import Npz
from fedsim.data.plugin import ForeignData
from fedsim.data.reading.table_encoding import EncodedTable
from fedsim.data.reading.targets import target_warnings
from fedsim.engine.checkpoint import local as checkpoint
from fedsim.engine.checkpoint.local import Saved
from fedsim.engine.checkpoint.place import checkpoints_of
from fedsim.engine.experiment import Experiment
from fedsim.engine.round.callbacks import Callbacks
from fedsim.engine.round.early_stopping import EarlyStopping
from fedsim.engine.round.rounds import Rounds, RunState, nowhere
from fedsim.engine.round.suspension import Play, alone
from fedsim.engine.run.bucket import upload_run_files
from fedsim.engine.run.checksums import FILES, seal
from fedsim.engine.run.description import head, how_far, machine, started, summary_of
from fedsim.engine.run.empty_run import nobody_took_part
from fedsim.engine.run.folder import PREPROCESSING, ROUNDS, SCENARIO, SUMMARY, RunFolder, remember
from fedsim.engine.run.frozen_weights import frozen_weights
from fedsim.engine.run.open_backend import open_grid, open_loop
from fedsim.engine.run.plugin_files import keep_code
from fedsim.engine.run.previous_result import Earlier, let_go, lost, tell_again
from fedsim.metrics import Notice, RoundDone, RunEnded, RunStarted, appearing, columns
from fedsim.metrics.outputs import store_in
from fedsim.metrics.recorder import Recorder
from fedsim.metrics.registry import find
from fedsim.metrics.rounds_csv import RoundsCsv
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.spool import SPOOL
from fedsim.metrics.summary import peak_rss_bytes, write_summary
from fedsim.participation import hash_so_far
from fedsim.scenario import dump, scenario_hash
from fedsim.scenario.plugins import blamed, foreign, unhashed
from fedsim.scenario.sections import requested_device
from fedsim.store.completeness import lacking, rounds_of
from fedsim.store.sink import Database, Later
from fedsim.system.files import atomic_write
from fedsim.system.remote_folder import CHECK_ACCESS, CheckpointURL, Digests
from fedsim.system.signals import Signals, Stopped

if TYPE_CHECKING:
    from flwr.serverapp import Grid

    from fedsim.backends.processes.fork_server import Zygote
    from fedsim.backends.ray.session import RaySession

log = logging.getLogger(__name__)

HURRY_S = 4.0
"""How long a host may take to save its nodes after a signal; who sent it may kill us after ten seconds."""
MAX_ROLLBACKS = 5
"""Rollbacks without a single new round in between, after which the run gives up."""


class Session:
    """One run, from its first or a saved round to its end.

    `saved` is the checkpoint to go on from; None starts at round 1. `fresh` says that this run has not begun before.
    `at` is told of every phase of every round, and of the steps of writing a checkpoint: tests stop the process there.
    `until` ends the session after a round, without touching the scenario.
    `hash` is the scenario's, where an earlier version hashed it in another way.
    `bound_for` is the folder in which the run will lie on another machine: what it tells waits in its spool till then.
    `strict` rejects software or hardware other than that which wrote the checkpoint, where the default is to warn.
    """

    def __init__(
        self,
        experiment: Experiment,
        folder: RunFolder,
        run: str,
        signals: Signals,
        *,
        sinks: Sequence[Sink] = (),
        saved: Saved | None = None,
        fresh: bool = True,
        ray: RaySession | None = None,
        flower: Grid | None = None,
        zygote: Zygote | None = None,
        at: Callable[[str, int], None] = nowhere,
        until: int | None = None,
        hash: str | None = None,
        heard: Callbacks | None = None,
        bound_for: Path | None = None,
        strict: bool = False,
    ) -> None:
        self.began = time.perf_counter()
        self.experiment = experiment
        self.scenario = experiment.scenario
        self.hash = hash or scenario_hash(self.scenario, experiment.inputs)
        self.folder = folder
        self.run_id = run
        self.signals = signals
        self.saved = saved
        self.fresh = fresh
        self.ray = ray
        self.flower = flower
        self.zygote = zygote
        self.at = at
        self.until = until
        self.heard = heard or Callbacks()
        self.bound_for = bound_for
        self.strict = strict
        self.device: str = requested_device(self.scenario.engine)
        """The requested device; once the hosts have started, `cpu` or the model names of their GPUs."""
        self.store = store_in(folder.path, self.scenario.metrics.store, bound_for and bound_for.absolute().parent)
        rows = (Database if bound_for is None else Later)(self.store, folder.path / SPOOL)
        self.recorder = Recorder([rows, *sinks, *self.scenario.metrics.open(folder.path)])
        self.loop: Rounds | None = None
        self.results: tuple[dict[str, npt.NDArray[Any]], Parameters] | None = None
        self.startup_s, self.peak = 0.0, 0
        self.empty: str | None = None
        self.rollbacks = self.notices = 0
        self.place: dict[str, Any] = {}
        self.checkpoints = checkpoints_of(self.scenario, folder.path.absolute(), run)
        """Where this run's checkpoints are, absolute: hosts may have another working folder."""
        self.earlier: Earlier | None = None
        self.csv: RoundsCsv | None = None
        self.started: RunStarted | None = None

    @property
    def done(self) -> int:
        """How many rounds are done; none until the loop stands somewhere."""
        return self.loop.progress.round if self.loop and self.loop.progress else 0

    def run(self) -> dict[str, Any]:
        """Train to the end and return the summary; raise what stopped the run once the folder is in order."""
        return alone(self.play())

    def play(self) -> Play[dict[str, Any]]:
        """Train to the end as `run` does, waiting for each round's replies."""
        self.earlier = Earlier.of(self.folder.path)  # before anything in the folder is written anew
        text = dump(self.scenario)
        atomic_write(self.folder.path / SCENARIO, (head(self.experiment, self.hash) + text).encode())
        inputs, frozen = self.experiment.inputs, frozen_weights(self.experiment)
        remember(self.folder.path, self.run_id, self.scenario, self.hash, inputs, self.bound_for, frozen)
        keep_code(self.folder, self.scenario)
        data = self.experiment.data
        if isinstance(data, EncodedTable):
            atomic_write(self.folder.path / PREPROCESSING, json.dumps(data.preprocessing(), indent=1).encode())
        status = "failed"
        error: BaseException | None = None
        place = self.bound_for or self.folder.path
        self.started = started(self.experiment, self.run_id, self.hash, place, self.store, text)
        self.recorder.emit(self.started)
        for one in unhashed(self.scenario):
            self._notice(f"{one}: is unhashed: it has no source, so nobody can tell if it changes", kind="unhashed")
        # Validation warns about the labels of a table. It does not load the user's arrays.
        if isinstance(self.scenario.data, Npz | ForeignData) and isinstance(data, Partitioned):
            for line in target_warnings(data):
                self._notice(line, kind="data")
        with self.signals.caught(), ExitStack() as ending:
            try:
                # Again, because it turns a plain `KeyboardInterrupt` into `Stopped`.
                with self.signals.caught(), gpu.explained():
                    status = yield from self._train(ending)
            except Stopped as stop:
                status, error = "interrupted", stop
                stop.args = (f"{stop.word} {how_far(self)}",)
            except FedsimError as failure:
                status, error = "diverged" if isinstance(failure, NonFiniteError) else "failed", failure
            except Exception as failure:
                error = blamed(self.scenario, failure)
            finally:
                with self.signals.shielded():  # a signal now would leave the folder without a summary
                    self._watch_inputs()
                    summary = summary_of(self, status, str(error) if error else None)
                    summary = self._leave(summary, status)
        if error is not None:
            raise error
        return summary

    def _train(self, ending: ExitStack) -> Play[str]:
        """Train and return the status; behind the last round a signal waits until `ending` is left."""
        with ExitStack() as stack:
            grid = stack.enter_context(
                open_grid(self.experiment, self.folder.path, self.ray, self._notice, self.flower, self.zygote)
            )
            requested, self.device = self.device, grid.device_name()
            if requested != "cpu":
                self._check_machine(["device"])
            reported = appearing(*self.experiment.facts())
            self.csv = csv = RoundsCsv(self.folder.path / ROUNDS, columns(reported))
            stack.callback(csv.close)
            overlap = None
            if isinstance(grid, HostedGrid):  # the driver has nothing to do while hosts train
                overlap = stack.enter_context(ThreadPoolExecutor(1, "fedsim-evaluate"))
            environment = self.experiment.environment()
            self.loop = loop = open_loop(
                self.experiment,
                environment,
                overlap,
                grid=grid,
                run=self.run_id,
                schedule=hash_so_far(self.experiment.process, 0),
                emit=self.recorder.emit,
                csv=csv,
                signals=self.signals,
                checkpoint=self._save,
                at=self.at,
                ready=self._ready,
                heard=self.heard,
                metrics=[metric for metric in map(find, reported) if metric.of is not None],
            )
            if isinstance(self.checkpoints, CheckpointURL) and isinstance(grid, HostedGrid):
                # Hosts upload their own files, and their machines may lack the driver's credentials.
                grid.each(CHECK_ACCESS, {nodes[0]: (self.checkpoints.parent,) for nodes in grid.nodes_of})
            self._go_back(loop, self.saved, told=not self.fresh)
            self.place = grid.place()
            log.info("training: %s", self.place.get("training"))
            self.startup_s = time.perf_counter() - self.began
            try:
                yield from self._train_on(loop)
                ending.enter_context(self.signals.shielded())  # hosts take a while to end, and no round is saved
            except KeyboardInterrupt:
                if loop.progress.round > 0:
                    with self.signals.shielded(), suppress(FedsimError):  # who stops us may have stopped the hosts too
                        grid.hurry(HURRY_S)
                        loop.settle(wait=True)
                        if self.scenario.strategy.resumable:
                            self._save()
                raise
            finally:
                self.peak = peak_rss_bytes()  # while the hosts still live
                if self.results is None:
                    with suppress(FedsimError):  # of a run cut short: models of hosts that are lost cannot be had
                        self.results = loop.results()
            if loop.empty and loop.progress.round:
                rows, count = self.folder.path / ROUNDS, self.experiment.population.num_clients
                self.empty = nobody_took_part(rows, self.scenario, count)
                if self.empty is not None:
                    self._notice(self.empty, kind="empty", round=loop.progress.round)
            if loop.reason is not None:
                self._notice(loop.reason, kind=loop.status, round=loop.progress.round)
            return loop.status

    def _worth_saving(self, last: int) -> bool:
        """Return whether a finished run needs one more checkpoint, so that rounds can be added to it."""
        every = self.scenario.checkpoint and self.scenario.checkpoint.every
        return bool(every and last % every and last % self.scenario.evaluate.every == 0)

    def _train_on(self, loop: Rounds) -> Play[None]:
        """Train and fetch the models; when a host is lost with its clients' memories, train again from a checkpoint."""
        reached = -1  # the farthest round in which a host was lost
        while True:
            try:
                if reached >= 0:  # inside the `try`: one more host may be lost while the others are brought back
                    loop.grid.replace_lost()
                    self._go_back(loop, self.saved, told=True)
                yield from loop.train(self.scenario.rounds, self.until)
                if loop.status == "completed" and self._worth_saving(loop.progress.round):
                    self._save()
                self.results = loop.results()
                return
            except HostLostError as error:
                # a new farthest round is progress, and the count begins again
                self.rollbacks = self.rollbacks + 1 if loop.progress.round <= reached else 1
                reached = max(reached, loop.progress.round)
                if self.rollbacks > MAX_ROLLBACKS:
                    raise
                if self.scenario.strategy.resumable:  # there may be newer ones than this session began with
                    self.saved = checkpoint.newest(self.checkpoints, self.run_id, self.hash, self.warn)
                back = self.saved.round if self.saved else 0
                self._notice(f"{error}; going back to round {back}", kind="rollback", round=loop.progress.round + 1)

    def _go_back(self, loop: Rounds, saved: Saved | None, *, told: bool) -> None:
        """Put everything where it was after a checkpoint's round, or before round 1."""
        # also the template: it says which arrays a checkpoint must hold
        first = RunState(loop.first(), EarlyStopping())
        plugins = [plugin.module for plugin in foreign(self.scenario).values()]
        loop.stand(first if saved is None else saved.state(first, plugins))
        loop.found = {"final": {}, "probe": {}, **(saved.manifest.found if saved else {})}
        round = loop.progress.round
        loop.schedule = hash_so_far(self.experiment.process, round)  # a hash cannot forget rounds: it is made anew
        if saved is not None or told:  # nodes of a fresh run are empty already
            path = saved.place if saved else None
            path = path.absolute() if isinstance(path, Path) else path
            loop.grid.each("restore", dict.fromkeys(range(loop.grid.num_nodes), (path, round)))
        if told:
            loop.forget_evaluations()
            # what was told of later rounds is told again; those of an earlier end stay till then, as it may be put back
            self.recorder.discard_after(self.run_id, max(round, self.earlier.rounds if self.earlier else 0))
            loop.csv.cut(round)

    def _save(self) -> None:
        """Write a checkpoint; what it covers is durable in rows and store before it is committed."""
        assert self.loop is not None
        self.recorder.flush()
        self.loop.csv.sync()
        round, grid = self.loop.progress.round, self.loop.grid

        def nodes(folder: Path | CheckpointURL) -> Digests:
            if isinstance(folder, CheckpointURL):
                upload_run_files(folder, self.folder.path, self.experiment.inputs)
            told = grid.each("save", dict.fromkeys(range(grid.num_nodes), (folder, round)))
            return {
                name: digest
                for digests in told.values()
                if isinstance(digests, dict)
                for name, digest in digests.items()
            }

        checkpoint.write(
            self.checkpoints,
            self.loop.standing,
            nodes,
            found=self.loop.found,
            run=self.run_id,
            round=round,
            scenario_hash=self.hash,
            versions=machine(self.device),
            keep=self.scenario.checkpoint.keep if self.scenario.checkpoint else 1,
            at=lambda step: self.at(step, round),
        )

    def _ready(self, round: int) -> None:
        """Look, before every round, whether the folder is still ours and the rows are still where they belong."""
        assert self.csv is not None
        self.folder.check_held()
        if self.earlier is not None and round == self.earlier.rounds:
            self.recorder.discard_after(self.run_id, round - 1)  # evaluated, perhaps, only because it was the last one
        if self.csv.mend():
            self._notice(f"{ROUNDS} was removed or replaced; it was written again", kind="folder", round=round)

    def _notice(self, text: str, kind: str = "notice", host: str | None = None, round: int | None = None) -> None:
        now = round if round is not None else (self.loop.progress.round + 1 if self.loop and self.loop.progress else 0)
        self.notices += 1
        self.recorder.emit(Notice(run=self.run_id, round=now, kind=kind, text=text, host=host, attempt=self.notices))

    def _watch_inputs(self) -> None:
        """Tell of input files that are others now than those that were read: the run has not seen the change."""
        for one in self.experiment.inputs:
            try:
                now = renewed([one])
            except ScenarioError:  # gone: that is no reason to spoil a finished run
                self._notice(f"{one}: cannot be read any more; the run used what it read at its start", kind="input")
                continue
            for line in changes([one], now):
                self._notice(f"{line}; it changed during the run, which used what it read at its start", kind="input")

    def warn(self, text: str) -> None:
        """Tell something about this run's past."""
        self._notice(text, kind="checkpoint")

    def check_machine(self) -> None:
        """Compare software and hardware with the checkpoint's. GPUs are compared once the hosts have started.

        Raises
        ------
        ScenarioError : something differs, and the session is `strict`.
        """
        names = {*(self.saved.manifest.versions if self.saved else ()), *machine()}
        self._check_machine(sorted(names if self.device == "cpu" else names - {"device"}))

    def _check_machine(self, names: Sequence[str]) -> None:
        before, now = self.saved.manifest.versions if self.saved else {}, machine(self.device)
        for name in names if before else ():
            if before.get(name) != now.get(name):
                text = f"{name} was {before.get(name, 'unknown')}, is {now.get(name, 'unknown')}; the bits may differ"
                if self.strict:
                    raise ScenarioError(f"{self.folder.path}: {text}; leave out --strict to resume anyway")
                self.warn(text)

    def _leave(self, summary: dict[str, Any], status: str) -> dict[str, Any]:
        """Leave parameters and summary; what went further before, and another's folder, stay as they were."""
        path, left = self.folder.path, None
        held = self.folder.held()
        back = held and self.earlier is not None and self.earlier.is_further_than(summary["rounds"], status)
        if back and self.earlier is not None and self.started is not None:
            before = replace(self.scenario, rounds=self.earlier.planned)
            self.started = replace(self.started, rounds=before.rounds, scenario=dump(before))
            summary = self.earlier.put_back(path)
            status = str(summary["status"])
        elif held:
            summary, left = self._write(summary)
        self.recorder.emit(RunEnded(run=self.run_id, status=status, summary=summary))
        self.recorder.close()
        # only now is it settled what the store has; a spool that is still there holds what it is yet to be told
        if self.started is not None and (path / ROUNDS).is_file() and not (path / SPOOL).exists():
            left = rounds_of(self.run_id, path / ROUNDS) if left is None else left
            if left:
                ended = RunEnded(run=self.run_id, status=status, summary=summary)
                tell_again(self.store, self.started, left, ended, stands=back)
        if held:
            let_go(path)
        return summary

    def _write(self, summary: dict[str, Any]) -> tuple[dict[str, Any], list[RoundDone]]:
        """Write the parameters, tell the store again what it lost, and write the summary.

        Return that, and the rounds that must be looked for in the store once more.
        """
        path = self.folder.path
        try:
            if self.results is not None:
                self.folder.write_params(self.results[0])
            self.recorder.flush()
            known = rounds_of(self.run_id, path / ROUNDS)
            found = lacking(self.store, self.run_id, known) if self.bound_for is None else []
            again = found or []
            if again:
                self._notice(lost(self.store, len(again)), kind="store")
                for event in again:
                    self.recorder.emit(event)
            summary = write_summary(path / SUMMARY, {**summary, "told_again": len(again), FILES: seal(path)})
        except BaseException:  # a full disk, say: the store at least hears of the end
            self.recorder.emit(RunEnded(run=self.run_id, status=str(summary["status"]), summary=summary))
            self.recorder.close()
            raise
        return summary, [] if found == [] else known
