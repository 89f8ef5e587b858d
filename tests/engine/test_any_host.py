"""Any client can train on any host, with the serial engine's results."""

import os
import signal
import weakref

import numpy as np
import pytest

import fedsim
from fedsim.backends.processes.hosts import WorkerProcessPool
from fedsim.backends.ray import hosts as ray_hosts
from fedsim.core import Reply
from fedsim.core.aggregation_requests import LinearSum, add_weighted_rows, combine_node_replies
from fedsim.core.reply_sums import add_sums_on_arrival
from tests.engine.matrix import full_except
from tests.engine.scattering import scattering_clients
from tests.faults.helpers import assert_as_undisturbed, notices

pytestmark = pytest.mark.slow

SCENARIO = {
    "name": "anywhere",
    "seed": 2,
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 14, "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "model": {"name": "mlp", "hidden": [400]},  # Its updates are too large to travel inside a call.
    "client": {"local_steps": 3, "batch_size": 16, "lr": 0.02, "lane": 1},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "strategy": {"name": "fedavg", "weights": "examples"},
    "checkpoint": {"every": 1},
}
PLUGINS = """
from dataclasses import dataclass
import numpy as np
from fedsim.core import ClientHooks
from fedsim.core.client_hooks import TrainingAdjustments

@dataclass(frozen=True, kw_only=True)
class Noisy(ClientHooks):
    def before_training(self, inputs):
        return TrainingAdjustments(shift=np.random.normal(0, 0.01, (len(inputs.clients), len(inputs.params))))

    def adjust_batch(self, step, x, y):
        if step.client == 5:
            raise ValueError("no data")
        return x, y

@dataclass(frozen=True, kw_only=True)
class Callback(ClientHooks):
    def before_training(self, inputs):
        return TrainingAdjustments(on_step=lambda step: step.params * inputs.clients[step.rows, None] / 100)
"""
SCAFFOLD = {"strategy": {"name": "scaffold"}}
CASES = {
    "fedavg": {},
    "scaffold": SCAFFOLD | {"memory": {"dtype": "int8"}, "uplink": {"codec": "sign"}},
    "fedstale in lanes": {"strategy": {"name": "fedstale"}, "client": SCENARIO["client"] | {"lane": 2}},
    "a node in several waves": {"rounds": 2, "model": {"name": "mlp", "hidden": [8000]}},
    "all memories": {"strategy": {"name": "mifa"}},
    "rows": {"strategy": {"name": "median"}},
    "full gradients": {"strategy": {"name": "fedavg", "correction": {"name": "mime-lite"}}},
    "step hooks": {"strategy": {"name": "moon"}},
    "personal": {"personal": {"method": "ditto"}},
    "gossip": {"strategy": {"name": "gossip"}},
    "churn": {"strategy": {"name": "gossip", "preset": "churn"}, "client": SCENARIO["client"] | {"momentum": 0.5}},
    "buffered": SCAFFOLD | {"server": {"kind": "buffered", "buffer": 6}},
    "faults": {"faults": {"crash": 0.25, "nan": 0.25}, "on_client_error": "drop"},
    "a client raises": {
        "client": SCENARIO["client"] | {"hooks": [{"name": "./plugins.py:Noisy"}]},
        "on_client_error": "drop",
    },
}
HOSTS = {"kind": "processes", "nodes": 2, "hosts": 3}


@pytest.fixture(autouse=True)
def _in_folder_with_plugins(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plugins.py").write_text(PLUGINS)


def run_serially(scenario, nodes=2):
    return fedsim.run(scenario, out="serial/run", engine={"kind": "serial", "nodes": nodes})


def list_failures(run):
    return sorted((one["round"], one["client"], one["kind"]) for one in notices(run) if one["client"] is not None)


@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize(
    "case",
    full_except(CASES, "a node in several waves", "step hooks", "churn", "a client raises"),
)
def test_scattered_clients_equal_serial(case):
    scenario = SCENARIO | CASES[case]
    serial = run_serially(scenario)
    with scattering_clients(as_if_large=case != "step hooks"):
        run = fedsim.run(scenario, out="hosts/run", engine=HOSTS)
    assert run.summary["engine"]["moved_clients"] >= 5
    assert_as_undisturbed(run, serial)
    assert list_failures(run) == list_failures(serial)
    assert bool(list_failures(run)) == ("on_client_error" in scenario)


@pytest.mark.full
@pytest.mark.usefixtures("quick_hosts")
def test_a_lane_with_a_callback_stays_with_its_node():
    scenario = SCENARIO | {"client": SCENARIO["client"] | {"hooks": [{"name": "./plugins.py:Callback"}]}}
    serial = run_serially(scenario)
    with scattering_clients():
        run = fedsim.run(scenario, out="hosts/run", engine=HOSTS)
    assert run.summary["engine"]["moved_clients"] == 0
    assert_as_undisturbed(run, serial)


@pytest.mark.usefixtures("quick_hosts")
def test_clients_of_a_linear_model_stay_in_place():
    scenario = SCENARIO | {"rounds": 1, "model": {"name": "linear"}, "client": {"local_steps": 3}}
    engine = fedsim.run(scenario, out="run", engine=HOSTS).summary["engine"]
    assert (engine["hosts"]["host-2"], engine["moved_clients"]) == ([], 0)


@pytest.mark.ray
@pytest.mark.parametrize("shares_memory", [pytest.param(True, marks=pytest.mark.full), False])
def test_clients_move_between_ray_actors(shares_memory, cluster, monkeypatch):
    scenario = SCENARIO | SCAFFOLD
    serial = run_serially(scenario, nodes=1)
    if not shares_memory:
        monkeypatch.setattr(ray_hosts.RayActorPool, "_check_shared_memory_access", lambda *_: None)
    with scattering_clients(as_if_large=True):
        run = fedsim.run(scenario, out="hosts/run", engine={"kind": "ray", "nodes": 1, "hosts": 2, "address": cluster})
    assert run.summary["engine"]["moved_clients"] >= 5
    assert_as_undisturbed(run, serial)


KILLS = {
    "a helper while it trains": ("scaffold", 2, "train_pieces", False),
    "a helper before its results are read": ("scaffold", 2, "finish_requests", False),
    "an owner while it trains for another": ("scaffold", 1, "train_pieces", True),
    "an owner before its orders are read": ("scaffold", 0, "train_pieces", True),
    "an owner without state": ("fedavg", 1, "train_pieces", False),
    "an owner while it replies": ("fedavg", 1, "finish_requests", False),
}


@pytest.mark.faults
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize("case", full_except(KILLS, "a helper while it trains", "an owner while it trains for another"))
def test_a_killed_host_changes_no_result(case, monkeypatch):
    strategy, victim, method, rolls_back = KILLS[case]
    scenario = SCENARIO | {"strategy": {"name": strategy}}
    serial, call, rounds, killed = run_serially(scenario), WorkerProcessPool.call, [], []

    def call_and_kill(pool, host, called, *arguments):
        if called == method and rounds[-1] == 1 and not killed:
            killed.append(os.kill(pool.processes[victim].pid, signal.SIGKILL))
        return call(pool, host, called, *arguments)

    monkeypatch.setattr(WorkerProcessPool, "call", call_and_kill)
    with scattering_clients(as_if_large=True):
        run = fedsim.run(scenario, out="hosts/run", engine=HOSTS, callbacks=lambda round, _: rounds.append(round))
    kinds = [one["kind"] for one in notices(run)]
    assert (kinds.count("host-lost"), "rollback" in kinds) == (1, rolls_back)
    assert_as_undisturbed(run, serial)


def test_sums_are_freed_as_they_arrive_and_keep_their_bits():
    sums = np.random.default_rng(0).normal(size=(6, 50)) * 10.0 ** np.arange(6)[:, None]
    alive = []

    def make_reply(node):
        assert not any(reference() is not None for reference in alive)
        total = sums[node].copy()
        alive.append(weakref.ref(total))
        return Reply(node, 1, np.array([node]), {"update": total})

    replies, asked = add_sums_on_arrival(map(make_reply, range(6)), ["update"]), {"update": LinearSum(np.ones(6))}
    expected = combine_node_replies([{"update": total} for total in sums], asked, 50)["update"]
    assert combine_node_replies([reply.sums for reply in replies], asked, 50)["update"].tobytes() == expected.tobytes()


@pytest.mark.parametrize("count", [1, 2, 7])
def test_long_rows_are_added_with_the_bits_of_one_einsum(count):
    generator = np.random.default_rng(count)
    rows, weights = generator.normal(size=(count, 1_100_003)).astype(np.float32), generator.normal(size=count)
    rows[:, :10] = 0.0
    term = np.einsum("i,ij->j", weights, rows)
    assert add_weighted_rows(None, weights, rows).tobytes() == term.tobytes()
    assert add_weighted_rows(term / 3, weights, rows).tobytes() == (term / 3 + term).tobytes()


def test_turning_off_update_variance_saves_two_sums_and_keeps_the_model():
    with_metric = fedsim.run(SCENARIO, out="with/run")
    without = fedsim.run(SCENARIO | {"evaluate": {"update_variance": False}}, out="without/run")
    for key in ("params_sha256", "scenario_hash"):
        assert without.summary[key] == with_metric.summary[key]
    first, second = (run.rounds.groupby("metric")["value"].sum() for run in (with_metric, without))
    for name in ("update_variance", "sampling_variance"):
        assert (name in first, name in second) == (True, False)
    size = 65 * 400 + 401 * 10
    assert first["wire_bytes"] - second["wire_bytes"] == 8 * (2 * size + 1) * first["messages"] / 2
