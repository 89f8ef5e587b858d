"""The runs of a study dealt to a Ray cluster: as many shares at once as it has cores, those that are lost once more.

A machine runs its share as a process of this one would, in a folder of its own. What it leaves comes here whole, and
its rows go into the one store. So every run that has ended is here, whoever is killed.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fedsim.analysis.outcome import RunResult
from fedsim.core import ClusterLostError, FedsimError
from fedsim.core.config.inputs import place_of
from fedsim.engine.run.folder import SCENARIO
from fedsim.metrics.spool import SPOOL
from fedsim.scenario import Ray, Scenario
from fedsim.scenario.plugins import code
from fedsim.store.sink import deliver
from fedsim.study.batch import CRASHED, STORE, Done, Numbered, RunJob, in_common_store, summary_in, tidy
from fedsim.study.cluster.connection import connected
from fedsim.study.cluster.file_transfer import Sent, land, packed
from fedsim.study.cluster.share import Ended, Share, run_share
from fedsim.study.lanes import MOST, Grouping, grouping
from fedsim.system.signals import Signals

log = logging.getLogger(__name__)

SHARES, FEWEST = 3, 8
"""Each core has so many shares to come, so that quick machines take more and a lost one takes little along; but no
stream is cut into fewer runs than this for it."""
TOGETHER, ALONE = 2, 3
"""A share is lost so often before its runs are tried one by one, and each of these before it fails."""
SAVING_S = 30.0
"""How long machines may take to save their runs after a signal."""
Say = Callable[[str], None]


def run_there(
    address: str,
    jobs: Numbered,
    parallel: int | None,
    *,
    lanes: bool,
    signals: Signals,
    done: Done,
    say: Say | None = None,
) -> None:
    """Run jobs on a cluster, at most `parallel` shares at once, None: as many as it has cores.

    Raises
    ------
    ClusterLostError : there is no cluster, it has other software, or it is lost. CapacityError : it has no core.
    Stopped : after a signal, when the machines have saved what they were at.
    """
    tell = say or log.info
    with signals.caught(), connected(address):
        signals.listen_again()  # Ray has put handlers of its own in place of ours
        dealer = _Dealer(parallel, signals, done, tell)
        cores = dealer.room(len(jobs))
        found = shares([job.scenario for job in jobs.values()], cores, lanes=lanes)
        places = list(jobs)
        tell(f"{found}{' of' if found.parallel > 1 else ', on'} the cluster at {address}")
        dealer.deal([{places[number]: jobs[places[number]] for number in group} for group in found.groups])


def shares(scenarios: list[Scenario], cores: int, *, lanes: bool) -> Grouping:
    """Put runs together for so many cores.

    >>> from fedsim.scenario import from_dict
    >>> digits, linear = {"dataset": "digits", "clients": 5}, {"name": "linear"}
    >>> one = from_dict({"name": "a", "rounds": 9, "data": digits, "model": linear, "engine": {"kind": "serial"}})
    >>> [len(group) for group in shares([one] * 60, 2, lanes=True).groups]
    [10, 10, 10, 10, 10, 10]
    """
    most = min(MOST, max(FEWEST, -(-len(scenarios) // (SHARES * cores))))
    return grouping(scenarios, cores, lanes=lanes, most=most)


@dataclass(frozen=True)
class _Group:
    """Runs that are dealt together, and how often that was in vain."""

    jobs: Numbered
    lost: int = 0


class _Dealer:
    """Deals groups of runs to the machines of a cluster and takes in what comes back."""

    def __init__(self, parallel: int | None, signals: Signals, done: Done, tell: Say) -> None:
        import ray

        from fedsim.backends.ray.cluster import Watch, software

        self._parallel, self._signals, self._done, self._tell = parallel, signals, done, tell
        # no retries of Ray's: how often which runs are lost is counted here
        self._task: Any = ray.remote(num_cpus=1, max_retries=0, scheduling_strategy="SPREAD")(run_share)
        self._watch = Watch("the same command goes on with what is left")
        self._software = software()
        self._sent = Sent(ray.put)
        self._away: dict[Any, _Group] = {}
        self._refused = False

    def room(self, wanted: int) -> int:
        """Return how many shares can run at once; wait while the cluster has no machine with a core."""
        from fedsim.backends.ray.cluster import count_hosts

        def notice(text: str, **_: Any) -> None:
            self._tell(text)

        found = count_hosts("auto", wanted, 0.0, {}, capacity_s=Ray.capacity_timeout_s, notice=notice)
        return found if self._parallel is None else min(found, self._parallel)

    def deal(self, groups: list[Numbered]) -> None:
        """Run groups of jobs until each job has ended."""
        import ray

        for folder in {job.folder.parent for jobs in groups for job in jobs.values()}:
            tidy(folder)
        waiting = deque(map(_Group, groups))
        try:
            while waiting or self._away:
                room = self.room(len(waiting) + len(self._away))  # anew each time: machines join and leave
                while waiting and len(self._away) < room:
                    self._send(waiting.popleft())
                ready, _ = ray.wait(list(self._away), num_returns=1, timeout=1.0)
                self._watch.check()
                for task in ready:
                    with self._signals.shielded():  # what has ended is told
                        waiting.extend(self._take(task))
        except ClusterLostError:  # nobody there would answer
            raise
        except BaseException:
            with self._signals.shielded():
                self._call_back()
            raise

    def _send(self, group: _Group) -> None:
        jobs = {place: replace(job, scenario=_stored(job)) for place, job in group.jobs.items()}
        paths = {one.path for job in jobs.values() for one in job.inputs}
        paths |= {str(path) for job in jobs.values() for path in code(job.scenario).values()}
        begun = {
            place: packed(job.folder)
            for place, job in jobs.items()
            if not job.anew and (job.folder / SCENARIO).is_file()
        }
        share = Share(jobs, begun, self._sent.of(sorted(paths)), str(Path.home()), self._software)
        self._away[self._task.remote(share)] = group

    def _take(self, task: Any) -> Iterator[_Group]:
        """Take in what a machine sent; yield what must be dealt again."""
        import ray
        from ray.exceptions import RayError, RayTaskError

        group = self._away.pop(task)
        try:
            ended: Mapping[int, Ended] = ray.get(task)
        except RayTaskError as error:
            if isinstance(error.cause, FedsimError):
                raise error.cause from error
            yield from self._lost(group, f"{type(error.cause).__name__}: {error.cause}")
        except RayError as error:
            self._watch.check(thoroughly=True)
            yield from self._lost(group, f"{type(error).__name__}: {' '.join(str(error).split())[:160]}")
        else:
            stopped = {}
            for place, one in ended.items():
                result = self._home(group.jobs[place], one)
                if one.status == "interrupted":
                    stopped[place] = group.jobs[place]
                else:
                    self._done(place, result)
            if stopped:
                yield from self._lost(replace(group, jobs=stopped), "somebody there ended it")

    def _lost(self, group: _Group, why: str) -> Iterator[_Group]:
        """Yield what of a lost share is dealt again: together, then one by one, so that only who is to blame fails."""
        lost, count = group.lost + 1, len(group.jobs)
        if lost < (TOGETHER if count > 1 else ALONE):
            self._tell(f"{count} runs lost their process on the cluster, and begin again: {why}")
            yield replace(group, lost=lost)
        elif count > 1:
            self._tell(f"{count} runs lost their process on the cluster again, and begin again one by one: {why}")
            yield from (_Group({place: job}) for place, job in group.jobs.items())
        else:
            for place, job in group.jobs.items():
                text = f"its process on the cluster was lost {lost} times: {why}"
                self._done(place, RunResult(job.folder, "failed", summary_in(job.folder), CRASHED, text))

    def _home(self, job: RunJob, ended: Ended) -> RunResult:
        """Put a run's folder where it belongs, and its rows into the store."""
        try:
            if ended.files:
                land(ended.files, job.folder)
                self._tell_store(job)
        except FedsimError as error:
            return RunResult(job.folder, "failed", summary_in(job.folder), error.exit_code, str(error))
        return RunResult(job.folder, ended.status, summary_in(job.folder), ended.exit_code, ended.error)

    def _tell_store(self, job: RunJob) -> None:
        """Deliver what a run has told to the store; where that fails now, the next study or run there does it."""
        store = _stored(job).metrics.store or job.folder.absolute().parent / STORE
        try:
            deliver(job.folder / SPOOL, store)
        except Exception as error:  # whatever a database can raise: the run itself is whole
            if not self._refused:
                reason = " ".join(str(getattr(error, "orig", None) or error).split())
                log.warning("%s cannot be written (%s); what runs told waits in their folders", store, reason)
            self._refused = True

    def _call_back(self) -> None:
        """Have all machines save their runs, and bring these home: they go on another time."""
        import ray
        from ray.exceptions import RayError

        for task in self._away:
            ray.cancel(task, force=False)  # as Ctrl-C would: the machine saves its runs; by force they would be lost
        ready, _ = ray.wait(list(self._away), num_returns=len(self._away), timeout=SAVING_S) if self._away else ([], [])
        for task in ready:
            with suppress(RayError, FedsimError):
                for place, one in ray.get(task).items():
                    self._home(self._away[task].jobs[place], one)


def _stored(job: RunJob) -> Scenario:
    """Return a job's scenario with the store of its study, by a path that does not depend on where somebody stands."""
    scenario = in_common_store(job.scenario, job.folder)
    store = scenario.metrics.store
    if store is None or "://" in store:
        return scenario
    return replace(scenario, metrics=replace(scenario.metrics, store=str(place_of(store).absolute())))
