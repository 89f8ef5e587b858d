"""Start or resume one run, and return its result as a `Run`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.backends.processes.prestart import prestart_fork_server
from fedsim.core import FedsimError, NoCheckpointError, ScenarioError
from fedsim.core.config.accepted import accepting_stored_input
from fedsim.core.config.inputs import HashedInput, place_of
from fedsim.engine.checkpoint.local import find_newest_checkpoint, list_checkpoints
from fedsim.engine.checkpoint.place import check_checkpoint_path
from fedsim.engine.experiment import build
from fedsim.engine.round.callbacks import Callbacks
from fedsim.engine.round.rounds import no_hook
from fedsim.engine.run.checksums import has_rounds_csv_changed
from fedsim.engine.run.client_models import read_client_model
from fedsim.engine.run.folder import (
    LOCK,
    PARAMS,
    ROUNDS,
    PreviousRun,
    create,
    read_previous_run,
    reject_changed_overrides,
    reopen,
)
from fedsim.engine.run.frozen_weights import check_frozen_weights
from fedsim.engine.run.gpu_hosts import require_device
from fedsim.engine.run.plugin_files import keep_traceback
from fedsim.engine.run.previous_result import FINISHED, remove_backup, resend_rounds
from fedsim.engine.run.session import RunSession
from fedsim.metrics import RoundDone, RunEnded, RunStarted, new_run_id
from fedsim.metrics.outputs import resolve_run_store, store_of
from fedsim.metrics.rounds_csv import count_complete_rounds
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.summary import read_summary
from fedsim.scenario import Scenario, dump, scenario_hash, slug
from fedsim.scenario.raw import Overrides
from fedsim.store.completeness import read_round_events
from fedsim.system.files import remove_temporaries
from fedsim.system.signals import StopSignals, get_stop_signals
from fedsim.system.versions import read_versions

if TYPE_CHECKING:
    import numpy.typing as npt
    import pandas as pd
    from flwr.serverapp import Grid
    from matplotlib.figure import Figure

    from fedsim.backends.processes.fork_server import ForkServer
    from fedsim.backends.ray.session import RaySession
    from fedsim.core import ClientData


@dataclass(frozen=True)
class Run:
    """The result of a run, as returned by `fedsim.run` and `fedsim.resume`.

    Attributes
    ----------
    id : the run's id in the database.
    folder : the absolute path of the run folder.
    store : the absolute path or URL of the database that holds its metrics.
    summary : the content of summary.json.
    """

    id: str
    folder: Path
    store: str
    summary: Mapping[str, Any] = field(repr=False)

    @classmethod
    def of(cls, session: RunSession, summary: Mapping[str, Any]) -> Run:
        """Create the result of a finished session."""
        return cls(session.run_id, session.folder.path.absolute(), session.store, summary)

    @property
    def status(self) -> str:
        """How the run ended: "completed", "stopped", "diverged", "interrupted" or "failed"."""
        return str(self.summary["status"])

    @property
    def final(self) -> Mapping[str, float]:
        """The metrics of the last evaluation."""
        final: Mapping[str, float] = self.summary["final"]
        return final

    @cached_property
    def rounds(self) -> pd.DataFrame:
        """The run's metrics, one row per round and metric, with the columns of `fedsim.load`."""
        from fedsim.analysis.frames import load

        return load(self.store, runs=[self.id])

    def client_params(self, client: int) -> dict[str, npt.NDArray[Any]]:
        """Return a client's whole model after the last round, read from the run folder.

        This is the model that `personal_*` metrics evaluate, before any fine-tuning: the server's shared tensors with
        the client's private ones, or the personal model of Ditto, APFL or pFedMe. A client that never trained has the
        initial private values. Without personalization, all clients have the global model.

        Parameters
        ----------
        client : the client's id, from 0.

        Returns
        -------
        Arrays by the names in the module's `state_dict()`, as in params.npz.

        Raises
        ------
        ScenarioError : there is no such client, the run has not finished, or it is a gossip run.

        Examples
        --------
        ```py
        module.load_state_dict({name: torch.from_numpy(value) for name, value in run.client_params(3).items()})
        ```
        """
        if self.summary["strategy"] == "gossip":
            raise ScenarioError(
                f"strategy: in gossip, a client's model is its row of `nodes` in {self.folder / PARAMS}"
            )
        personalized = "personal_tensors" in self.summary
        return read_client_model(self.folder, client, self.summary["clients"], personalized=personalized)

    def plot(self) -> Figure:
        """Return a Matplotlib figure of the run's main metrics over the rounds."""
        from fedsim.analysis.notebook import plot_run

        return plot_run(self.summary, self.rounds)

    def __repr__(self) -> str:
        about = self.summary
        return (
            f"Run({self.id}, {about.get('name')}, {self.status} after {about.get('rounds', 0)} rounds, {self.folder})"
        )

    def _repr_html_(self) -> str:
        from fedsim.analysis.notebook import render_run_html

        return render_run_html(self.id, str(self.folder), self.summary)


def execute(
    scenario: Scenario,
    *,
    out: str | Path | None = None,
    overwrite: bool = False,
    sinks: Sequence[Sink] = (),
    signals: StopSignals | None = None,
    data: ClientData | None = None,
    inputs: Sequence[HashedInput] | None = None,
    ray: RaySession | None = None,
    flower: Grid | None = None,
    fork_server: ForkServer | None = None,
    at: Callable[[str, int], None] = no_hook,
    callbacks: Callbacks | None = None,
) -> Run:
    """Run a scenario from round 1 to its end.

    Parameters
    ----------
    out, overwrite : the run folder, and whether to replace a run in it.
    sinks : additional receivers of the run's events.
    data, inputs, ray : let many runs share the loaded data, the hashes of the input files, and an open Ray session.
    flower : the grid of the Flower app that contains this run.
    fork_server : a fork server for host processes that is already running.
    at : is called before each phase of each round.
    callbacks : the user's callbacks.

    Raises
    ------
    FedsimError : the run failed. If it had started, its summary has been written.
    Stopped : a signal interrupted the run. Its summary has been written.
    """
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
            at=at,
            fork_server=parent,
            callbacks=callbacks,
        ) as session,
    ):
        return Run.of(session, session.run())


@contextmanager
def open_new_run(
    scenario: Scenario,
    *,
    out: str | Path | None = None,
    overwrite: bool = False,
    data: ClientData | None = None,
    inputs: Sequence[HashedInput] | None = None,
    signals: StopSignals | None = None,
    **options: Any,
) -> Iterator[RunSession]:
    """Create and lock the folder of a new run, and yield its session. The caller runs the session."""
    require_device(scenario.engine)
    experiment = build(scenario, data, inputs)
    check_checkpoint_path(scenario)  # before the run folder is created
    default = f"{slug(scenario.name)}-{scenario_hash(scenario, experiment.inputs)[:8]}"
    folder = create(out, default, overwrite=overwrite)
    try:
        yield RunSession(experiment, folder, new_run_id(), signals or get_stop_signals(), **options)
    except FedsimError as error:
        keep_traceback(folder, error, options.get("bound_for"))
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
    at: Callable[[str, int], None] = no_hook,
    unchanged: Overrides = (),
) -> Run:
    """Resume the run in a folder. The result is the same as if the run had never stopped.

    A finished run is returned unchanged.

    Parameters
    ----------
    rounds : a larger number of rounds. No other change to the scenario is allowed.
    strict : whether to reject, rather than warn about, software or hardware that may change the results.
    unchanged : overrides that the caller passes again, and that must match the run's scenario.
    sinks, data, ray, at : as for `execute`.

    Raises
    ------
    ScenarioError : there is no run, its scenario or an input file has changed, or `strict` found a difference.
    NoCheckpointError : the run has checkpoints, but none can be used.
    """
    with open_existing_run(
        path, rounds=rounds, strict=strict, sinks=sinks, signals=signals, data=data, ray=ray, at=at, unchanged=unchanged
    ) as session:
        return session if isinstance(session, Run) else Run.of(session, session.run())


@contextmanager
def open_existing_run(
    path: str | Path,
    *,
    rounds: int | None = None,
    strict: bool = False,
    signals: StopSignals | None = None,
    data: ClientData | None = None,
    unchanged: Overrides = (),
    **options: Any,
) -> Iterator[RunSession | Run]:
    """Lock a run's folder, and yield a session that resumes it, or its `Run` if it is finished. See `resume`."""
    # Check this first, because locking creates the file.
    killed = os.path.exists(place_of(path) / LOCK)  # If so, the summary may be that of a previous result.
    folder = reopen(path)
    try:
        remove_temporaries(folder.path)  # With the lock held, no other process is writing them.
        past = read_previous_run(folder.path)
        reject_changed_overrides(folder.path, past.scenario, unchanged)
        scenario = past.scenario if rounds is None else past.with_rounds(rounds)
        summary = read_summary(folder.path)
        finished = summary.get("status") in FINISHED and summary.get("rounds", 0) >= scenario.rounds
        if finished or summary.get("status") in ("stopped", "diverged"):
            store = store_of(folder.path, summary) or resolve_run_store(folder.path, scenario.metrics.store)
            if summary.get("store") and options.get("bound_for") is None:
                resend_rounds(store, *_rebuild_events(past, folder.path, store, summary))
            remove_backup(folder.path)  # A process may have been killed just before it removed the backup.
            yield Run(past.run, folder.path.absolute(), store, summary)
            return
        require_device(scenario.engine)
        with accepting_stored_input(old_release=past.is_old):  # The caller's `data` has today's reading of the files.
            experiment = build(scenario, None if past.is_old else data, past.inputs)
        doubts = check_frozen_weights(folder.path, past.frozen, experiment, "start a new run with `fedsim run`")
        session = RunSession(
            experiment,
            folder,
            past.run,
            signals or get_stop_signals(),
            fresh=False,
            hash=past.hash,
            strict=strict,
            **options,
        )
        if isinstance(session.checkpoints, Path):
            remove_temporaries(session.checkpoints)
        else:
            check_checkpoint_path(scenario)
        # A strategy with internal state cannot use a checkpoint, although earlier releases wrote them.
        barred = past.round_to_repeat(scenario) if scenario.strategy.resumable else 0
        known = count_complete_rounds(folder.path / ROUNDS)
        # `before` is exclusive. A checkpoint can be used only if rounds.csv reaches its round.
        before = known + 1 if barred is None else min(known + 1, barred)
        session.saved = find_newest_checkpoint(session.checkpoints, past.run, past.hash, session.warn, before)
        if session.saved is None and barred is None and list_checkpoints(session.checkpoints):
            raise NoCheckpointError(
                f"{folder.path}: {ROUNDS} holds {known} complete rounds, fewer than any checkpoint needs; "
                "restore the file, or start again with `fedsim run --overwrite`"
            )
        if session.saved is None and barred is None and past.expects_checkpoint(folder.path):
            raise NoCheckpointError(
                f"{folder.path}: its checkpoints are gone; start again with `fedsim run --overwrite`"
            )
        if session.saved is None and known:
            can = scenario.strategy.resumable and not scenario.checkpoint
            every = "; set `checkpoint: {every: N}` to let future runs resume where they stopped" if can else ""
            session.warn(f"there is no checkpoint to resume from: the run begins again at round 1{every}")
        if not killed and has_rounds_csv_changed(folder.path, summary):
            session.warn(f"{ROUNDS} was altered after the run ended; its existing rows are kept as they are")
        for line in (*past.corrected, *doubts):
            session.warn(line)
        if past.unhashed:
            session.warn(f"{', '.join(past.unhashed)}: not hashed when the run began, so changes cannot be detected")
        session.check_machine()
        yield session
    except FedsimError as error:
        keep_traceback(folder, error, options.get("bound_for"))
        raise
    finally:
        folder.release()


def _rebuild_events(
    past: PreviousRun, folder: Path, store: str, summary: Mapping[str, Any]
) -> tuple[RunStarted, list[RoundDone], RunEnded]:
    """Rebuild the events of a finished run from its folder: its start, its rounds and its end."""
    scenario = past.scenario
    started = RunStarted(
        run=past.run,
        name=scenario.name,
        strategy=scenario.strategy.name,
        seed=scenario.seed,
        num_clients=int(summary.get("clients", 0)),
        rounds=scenario.rounds,
        scenario=dump(scenario),
        scenario_hash=past.hash,
        versions=summary.get("versions") or read_versions(),
        folder=os.path.abspath(folder),
        store=store,
    )
    ended = RunEnded(run=past.run, status=str(summary["status"]), summary=summary)
    return started, read_round_events(past.run, folder / ROUNDS), ended
