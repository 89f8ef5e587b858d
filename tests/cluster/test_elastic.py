"""A run uses what is free on a cluster, and keeps the serial engine's bits while machines come and go.

The functions that `lab.call` runs have a process of their own, so they need not undo their patches.
"""

import time
from functools import partial

import pytest

import fedsim
from fedsim.backends.ray import cluster, private
from fedsim.core import CapacityError
from fedsim.engine.run.run import execute_run
from fedsim.run_folder.formats.summary import read_summary
from fedsim.scenario import from_dict
from tests.cluster.lab import wait_until
from tests.faults.helpers import notices

pytestmark = [pytest.mark.cluster, pytest.mark.ray, pytest.mark.slow, pytest.mark.needs("g++")]

SCENARIO = {
    "name": "elastic",
    "rounds": 10,
    "data": {"dataset": "digits", "clients": 13, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [8]},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.8},
    "checkpoint": {"every": 2},
}
FEDVARP = SCENARIO | {"strategy": {"name": "fedvarp"}}
SPOT = {"spot": 1}


def run(lab, session, scenario, folder, on_phase=lambda *_: None, **engine):
    engine = {"kind": "ray", "address": lab.address, "hosts": "auto"} | engine
    return execute_run(from_dict(scenario | {"engine": engine}), out=folder / "run", ray=session, on_phase=on_phase)


def assert_equals_serial(scenario, folder):
    summary, serial = read_summary(folder / "run"), fedsim.run(scenario, out=folder / "serial").summary
    assert (summary["params_sha256"], summary["final"]) == (serial["params_sha256"], serial["final"])
    return summary["engine"]


def count_free(name):
    return sum(free.get(name, 0) for free in private.read_free_resources().values())


def occupy(*bundles):
    """Reserve resources as another user's job would."""
    import ray

    wait_until(lambda: count_free("CPU") == count_free("GPU") == 4)
    ray.util.placement_group(list(bundles))
    wait_until(lambda: all(count_free(name) == 4 - sum(b.get(name, 0) for b in bundles) for name in ("CPU", "GPU")))


def join(lab, machine, cpus=1, **options):
    lab.join(machine, cpus, resources={"spot": 100}, **options)
    wait_until(lambda: private.read_free_resources().get(lab.find_id(machine)))


def change_cluster(events):
    """After each round in `events`, act once. Then let the grid look at the cluster until a condition holds."""
    from fedsim.backends.ray import cluster_grid

    update = cluster_grid.ClusterGrid.update_hosts

    def update_until_settled(grid, round):
        act, is_settled = events.pop(round, (lambda: None, lambda _: True))
        act()
        wait_until(lambda: update(grid, round) or is_settled(grid))

    cluster_grid.LOOK_INTERVAL_S = 0.0
    cluster_grid.ClusterGrid.update_hosts = update_until_settled


def lose_gain_and_drain(lab, scenario, folder, lost_cpus, lost, drained, gained):
    rounds = []

    def on_phase(phase, round):
        if phase == "send":
            rounds.append(round)
            if round == 4:
                lost.kill()
            if round == 8:
                drained.kill()

    with lab.connect() as session:
        join(lab, lost, lost_cpus)
        join(lab, drained)
        gain = (lambda: join(lab, gained), lambda grid: grid.num_hosts == 2)
        change_cluster({5: gain, 7: (lambda: lab.drain(drained), lambda _: True)})
        run(lab, session, scenario, folder, on_phase, resources=SPOT)
        wait_until(lambda: count_free("spot") == 100)
    return rounds


@pytest.mark.parametrize(
    ("strategy", "lost_cpus"),
    [("fedvarp", 1), *(pytest.param(name, 2, marks=pytest.mark.full) for name in ("gossip", "fedavg"))],
)
def test_a_run_loses_a_machine_gains_another_and_has_one_drained(strategy, lost_cpus, lab, tmp_path):
    scenario = SCENARIO | {"strategy": {"name": strategy}}
    rounds = lab.call(lose_gain_and_drain, lab, scenario, tmp_path, lost_cpus, *(lab.add_spare() for _ in range(3)))
    engine = assert_equals_serial(scenario, tmp_path)
    has_state = strategy != "fedavg"
    assert rounds == [1, 2, 3, 4, *[3, 4] * has_state, 5, 6, 7, 8, 9, 10]
    assert (engine["joined_hosts"], engine["departed_hosts"]) == (1, lost_cpus + 1)
    assert (engine.get("moved_nodes", 0) >= 4) == has_state


def drain_the_only_machine(lab, folder, drained, unshared, gained):
    with lab.connect() as session:
        join(lab, drained)
        hide = f"mount -t tmpfs none {folder}"
        events = {
            1: (lambda: join(lab, unshared, setup=hide), lambda grid: grid._refused_machines),
            3: (lambda: lab.drain(drained), lambda _: True),
            5: (lambda: join(lab, gained), lambda grid: 0 not in grid.list_hosts()),
        }
        change_cluster(events)
        return notices(run(lab, session, FEDVARP, folder, resources=SPOT))


@pytest.mark.full
def test_the_last_host_trains_until_a_machine_that_shares_the_checkpoints_relieves_it(lab, tmp_path):
    reported = lab.call(drain_the_only_machine, lab, tmp_path, *(lab.add_spare() for _ in range(3)))
    assert_equals_serial(FEDVARP, tmp_path)
    events = {(notice["round"], notice["kind"]) for notice in reported if notice["kind"] != "waiting"}
    assert events == {(2, "host-refused"), (4, "drain"), (6, "host-joined"), (6, "host-left")}


def drain_one_of_two_hosts(lab, folder, staying, drained, gained):
    with lab.connect() as session:
        join(lab, staying)
        join(lab, drained)
        events = {
            3: (lambda: lab.drain(drained), lambda _: True),
            5: (lambda: (drained.kill(), join(lab, gained)), lambda grid: grid.num_hosts == 2),
        }
        change_cluster(events)
        return notices(run(lab, session, FEDVARP, folder, resources=SPOT, hosts=2))


@pytest.mark.full
def test_a_fixed_number_of_hosts_follows_a_drain_notice_and_fills_up_again(lab, tmp_path):
    reported = lab.call(drain_one_of_two_hosts, lab, tmp_path, *(lab.add_spare() for _ in range(3)))
    assert_equals_serial(FEDVARP, tmp_path)
    assert {notice["kind"] for notice in reported} - {"waiting"} == {"drain", "host-left", "host-joined"}


def run_beside_another_job(lab, folder, bundles, engine):
    with lab.connect() as session:
        occupy(*bundles)
        counted = cluster.count_hosts_on_idle_resources(float("device" in engine), engine.get("resources", {}), ())
        return counted, run(lab, session, SCENARIO | {"rounds": 2}, folder, **engine).summary["engine"]


@pytest.mark.parametrize(
    ("bundles", "engine"),
    [
        pytest.param([{"CPU": 1, "one": 1}], {"resources": {"one": 1}}, id="one core is busy, two lack the resource"),
        pytest.param(
            [{"GPU": 2}, {"GPU": 1}],
            {"device": "cuda", "hosts": None},
            id="three GPUs are busy",
            marks=pytest.mark.full,
        ),
    ],
)
def test_auto_starts_on_what_is_free_on_each_machine(bundles, engine, lab, tmp_path):
    counted, used = lab.call(run_beside_another_job, lab, tmp_path, bundles, engine)
    assert (counted, len(used["hosts"]), used["device"]) == (1, 1, engine.get("device", "cpu"))


def wait_for_four_of_three_cores(lab, folder):
    free = []
    cluster.describe_shortage = lambda _: free.append(count_free("CPU")) or ""
    with lab.connect() as session:
        occupy({"CPU": 1})
        with pytest.raises(CapacityError, match=r"engine\.hosts"):
            run(lab, session, SCENARIO, folder, hosts=4, capacity_timeout_s=2)
        assert len(cluster.reserve_hosts([], [{"CPU": 1}] * 4, 300, lambda *_, **__: None)) < 4
    return set(free)


def test_a_fixed_number_of_hosts_holds_nothing_while_it_waits_and_auto_takes_what_it_gets(lab, tmp_path):
    assert lab.call(wait_for_four_of_three_cores, lab, tmp_path) == {3}


def start_slowly(lab):
    from types import SimpleNamespace

    from fedsim.backends.ray.hosts import RayActorPool

    class SlowActor:
        def __init__(self, *_):
            time.sleep(600)

        def report_startup(self): ...

    with lab.connect():
        plan, notice = SimpleNamespace(is_portable=False, mkl_branch=None), lambda *_, **__: None
        reserved = cluster.reserve_hosts([{"CPU": 1, "one": 1}], [], 300, notice)
        with pytest.raises(CapacityError) as caught:
            RayActorPool(SlowActor, plan, None, [[0]], reserved, optional=(), capacity_s=0.5, notice=notice)
        wait_until(lambda: count_free("CPU") == 4)
    return str(caught.value)


def test_a_slow_start_is_blamed_on_its_machine(lab):
    message = lab.call(start_slowly, lab)
    assert lab.net.machines["one"].address in message
    assert "engine.capacity_timeout_s" in message
    assert "engine.hosts" not in message


def lose_hosts_before_round_1(lab, folder, deaths):
    """Kill host 1 so many times while it starts, and host 0 just after it has started."""
    import ray

    from fedsim.backends.ray.hosts import RayActorPool

    has_started, victims = RayActorPool.has_started, {0: 1, 1: deaths}

    def is_dead(actor):  # A host may still answer after `ray.kill` has returned.
        try:
            ray.get(actor.report_startup.remote())
        except ray.exceptions.RayActorError as error:
            return isinstance(error, ray.exceptions.ActorDiedError)
        return False

    def kill_some(pool, host, wait_s=0.0):
        for victim in victims if host == 1 else ():
            if victims[victim]:
                victims[victim] -= 1
                ray.kill(pool.actors[victim])
                wait_until(partial(is_dead, pool.actors[victim]))
                pool._startups[1] = pool.actors[1].report_startup.remote()
        return has_started(pool, host, 60.0)

    RayActorPool.has_started = kill_some
    with lab.connect() as session:
        wait_until(lambda: count_free("CPU") == 4)
        return {notice["kind"] for notice in notices(run(lab, session, FEDVARP, folder, resources={"one": 1}))}


@pytest.mark.full
@pytest.mark.parametrize("deaths", [1, 3])
def test_hosts_that_die_before_round_1_start_again_or_leave(deaths, lab, tmp_path):
    kinds = lab.call(lose_hosts_before_round_1, lab, tmp_path, deaths)
    assert_equals_serial(FEDVARP, tmp_path)
    assert "host-lost" in kinds
    assert ("host-left" in kinds) == (deaths == 3)
