"""How a run is described: the head of its scenario, its first event, its machine, how long its phases took, its end."""

from __future__ import annotations

import os
import statistics
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.clients import numerics
from fedsim.engine.experiment import Experiment
from fedsim.engine.run.folder import listed, params_sha256
from fedsim.metrics import RunStarted
from fedsim.metrics.summary import peak_rss_bytes
from fedsim.scenario.messages import printable
from fedsim.scenario.plugins import unhashed
from fedsim.scenario.sections import is_deterministic
from fedsim.system.versions import versions

if TYPE_CHECKING:
    from fedsim.engine.run.session import Session


def head(experiment: Experiment, hash: str) -> str:
    """Return the comments over the scenario in the run's folder: what it was run with."""
    lines = [f"# scenario_hash: {hash}"]
    lines += [f"# {name}: {version}" for name, version in versions().items()]
    lines += [f"# input {printable(str(one))}: sha256 {one.sha256}" for one in experiment.inputs]
    return "\n".join(lines) + "\n"


def started(experiment: Experiment, run: str, hash: str, folder: Path, store: str, text: str) -> RunStarted:
    """Return the event with which a run begins; `text` is its scenario."""
    scenario = experiment.scenario
    return RunStarted(
        run=run,
        name=scenario.name,
        strategy=scenario.strategy.name,
        seed=scenario.seed,
        num_clients=experiment.population.num_clients,
        rounds=scenario.rounds,
        scenario=text,
        scenario_hash=hash,
        versions=versions(),
        folder=os.path.abspath(folder),
        store=store,
    )


def machine(device: str = "cpu") -> dict[str, str]:
    """Return what results may depend on besides the scenario: software, processor, threads and the hosts' `device`."""
    return {**versions(), **{name: str(value) for name, value in numerics.pin().items()}, "device": device}


def timing(seconds: Mapping[str, Iterable[float]], startup_s: float) -> dict[str, float]:
    """Return the medians over rounds, the first excluded, of every phase, and client updates a second."""

    def median(name: str) -> float:
        values = list(seconds.get(name, ()))
        # the first round also pays for what is loaded and compiled once
        return statistics.median(values[1:] or values or [0.0])

    phases = ("train_s", "ship_s", "reduce_s", "record_s", "choose_s", "send_s", "collect_s", "step_s", "evaluate_s")
    return {
        "startup_s": startup_s,
        "round_s_median": median("round_s"),
        "client_updates_per_s": median("updates_per_s"),
        **{name: median(name) for name in phases},
    }


def summary_of(session: Session, status: str, why: str | None) -> dict[str, Any]:
    """Return what summary.json says of a run as it stands; `why` is the error that ended it."""
    loop, experiment, scenario = session.loop, session.experiment, session.scenario
    heuristics = experiment.told()[1].heuristics if loop else ()
    stop = scenario.stop if loop and status == "stopped" else None
    return {
        "status": status,
        "reason": (loop.reason if loop else None) or why,
        **({"gave_up": True} if loop and stop and loop.watch.gives_up(stop, loop.progress.round) else {}),
        **({"heuristics": [f"strategy.{option}" for option in heuristics]} if heuristics else {}),
        **({} if session.empty is None else {"empty": session.empty}),
        "run": session.run_id,
        "name": scenario.name,
        "strategy": scenario.strategy.name,
        "seed": scenario.seed,
        "clients": experiment.population.num_clients,
        "rounds": session.done,
        "scenario_hash": session.hash,
        **({"frozen_sha256": frozen} if (frozen := experiment.trainer.frozen_sha256) else {}),
        "inputs": [listed(one) for one in experiment.inputs],
        **({"unhashed": list(bare)} if (bare := unhashed(scenario)) else {}),
        "schedule_hash": loop.schedule.hexdigest() if loop else None,
        "params_sha256": params_sha256(session.results[1]) if session.results else None,
        "final": loop.found["final"] if loop else {},
        **({"judged": dict(judge.told)} if (judge := experiment.judge) else {}),
        "probe": loop.found["probe"] if loop else {},
        "timing": timing(loop.seconds if loop else {}, session.startup_s),
        "peak_rss_bytes": session.peak or peak_rss_bytes(),
        "engine": {**session.place, "deterministic": is_deterministic(scenario.engine)},
        "machine": {**numerics.pin(), "device": session.device},
        "versions": versions(),
        "store": session.store,
        "folder": os.path.abspath(session.bound_for or session.folder.path),
    }


def how_far(session: Session) -> str:
    """Say how far a run came and how it goes on, for who stopped it."""
    done = session.done
    how = f"after round {done} of {session.scenario.rounds}" if done else "before the first round was done"
    if session.earlier is None or not session.earlier.is_further_than(done, "interrupted"):
        goes = "goes on" if session.scenario.strategy.resumable else "begins again at round 1"
        return f"{how}; fedsim resume {session.folder.path} {goes}"
    stands = f"{session.earlier.summary['status']} after {session.earlier.rounds} rounds"
    more = f"fedsim resume {session.folder.path} --rounds {session.scenario.rounds}"
    return f"{how}; the run is again as it was, {stands}; {more} goes on"
