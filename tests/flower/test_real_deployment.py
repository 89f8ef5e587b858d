"""The example's app on a real SuperLink and real SuperNodes, which listen on loopback only."""

import json
import os
import runpy
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import fedsim
from tests.cluster.test_deployment import SCENARIO, WITH_LONG_HEARTBEAT
from tests.flower.superlink import read_cohorts, read_column

pytestmark = [
    pytest.mark.slow,
    pytest.mark.faults,
    pytest.mark.full,
    pytest.mark.needs("ps"),
    pytest.mark.timeout(1800),
]
EXAMPLE = Path(__file__).parents[2] / "examples" / "flower_deployment"
RULES = ["fedavg", "fedvarp", "fedstale", "fedau"]
HANG_IN_ROUND_TWO = """
def hang(message, context, call_next):
    import pathlib, time
    if (context.node_config["partition-id"], message.content["config"]["server-round"]) == (1, 2):
        pathlib.Path(context.run_config["out"], "hanging").touch()
        time.sleep(1800)
    return call_next(message, context)

app = ClientApp(mods=[identity_mod(), hang])
"""
ALL_RULES_AT_ONCE = f"""
import os, pathlib, time, types
from concurrent.futures import ThreadPoolExecutor

@app.main()
def run_all(grid, context):
    folder = pathlib.Path(context.run_config["out"])
    (folder / "pid").write_text(str(os.getpid()))

    def run(rule):
        def get_node_ids():
            round = len((folder / rule / "rounds.csv").read_text().splitlines())
            while not (folder / f"allow-{{round}}").exists():
                time.sleep(0.2)
            while len(nodes := grid.get_node_ids()) != (2 if round == 1 else 3):
                time.sleep(1)
            return nodes

        paced = types.SimpleNamespace(get_node_ids=get_node_ids, send_and_receive=grid.send_and_receive)
        main(paced, types.SimpleNamespace(run_config=dict(context.run_config, strategy=rule, out=folder / rule)))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(run, {RULES}))
"""
"""The rules share the processes and the faults. A round begins when the test allows it."""
GOSSIP_SERVER = """
import os, pathlib, time
import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord
from flwr.serverapp import ServerApp
import fedsim.flower

app = ServerApp()

def draw(client):
    return ArrayRecord({"weight": Array(np.random.default_rng([client, os.getpid()]).standard_normal((1, 4), "f"))})

@app.main()
def main(grid, context):
    folder = pathlib.Path(context.run_config["out"])
    (folder / "pid").write_text(str(os.getpid()))

    def wait(round, arrays):
        (folder / f"merged-{round}").touch()
        while not (folder / f"allow-{round}").exists():
            time.sleep(0.2)

    strategy = fedsim.flower.strategy(
        "gossip", preset="churn", topology={"kind": "sampled", "degree": 2}, initial_models=draw,
        num_clients=4, min_available_nodes=4, fraction_evaluate=0.0, out=folder / "deployed",
    )
    strategy.start(grid, draw(4), 4, 900, ConfigRecord({"lr": 0.05}), evaluate_fn=wait)
    np.save(folder / "models.npy", [strategy.client_arrays(client)["weight"].numpy() for client in range(4)])
"""
"""A restarted server draws other initial models. A round is saved when the test allows it."""
STALLING_CLIENT = """
import pathlib, time
import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from fedsim.flower import identity_mod

app = ClientApp(mods=[identity_mod()])

@app.train()
def train(message, context):
    folder, client = pathlib.Path(context.run_config["out"]), context.node_config["partition-id"]
    round, x = message.content["config"]["server-round"], message.content["arrays"]["x"].numpy()
    np.save(folder / f"received-{client}-{round}.npy", x)
    while (client, round) == (1, 2) and not (folder / "finished-6").exists():
        time.sleep(0.2)
    metrics = MetricRecord({"num-examples": 1, "client": client})
    return Message(RecordDict({"arrays": ArrayRecord({"x": Array(x + 0.001)}), "metrics": metrics}), reply_to=message)
"""
NOISY_SERVER = """
import json, pathlib, time
import numpy as np
from flwr.app import Array, ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping
import fedsim.flower

app = ServerApp()

@app.main()
def main(grid, context):
    folder, arrays = pathlib.Path(context.run_config["out"]), ArrayRecord({"x": Array(np.zeros(10_000, "f"))})
    inner = fedsim.flower.strategy("fedavg", num_clients=2, min_available_nodes=2, fraction_evaluate=0.0)
    while len(grid.get_node_ids()) < 2:
        time.sleep(0.5)
    # A first round tells how long a round takes on this machine.
    began = time.monotonic()
    inner.start(grid, arrays, 1)
    timeout = max(15, 2 * (time.monotonic() - began))
    wrapper = DifferentialPrivacyServerSideFixedClipping(inner, 0.01, 1.0, 1)
    result = wrapper.start(grid, arrays, 8, timeout, evaluate_fn=lambda n, _: (folder / f"finished-{n}").touch())
    both = [round for round, metrics in result.train_metrics_clientapp.items() if metrics["client"] == 0.5]
    (folder / "result.json").write_text(json.dumps({"both": both, "timeout": timeout}))
"""


@pytest.fixture
def example(tmp_path):
    return shutil.copytree(EXAMPLE, tmp_path / "example", ignore=shutil.ignore_patterns("runs", "__pycache__"))


def assert_replay_gives_the_model(example, name):
    scenario = example / f"{name}.yaml"
    scenario.write_text((example / "scenario.yaml").read_text().replace("runs/deployed", f"runs/{name}"))
    simulated = fedsim.run(scenario, out=example / f"replay-{name}").client_params(0)["weight"]
    with np.load(example / "runs" / name / "params.npz") as deployed:
        assert np.abs(simulated).max() > 0.1
        np.testing.assert_allclose(deployed["weight"], simulated, rtol=0, atol=1e-6)


def build_patient_federation(script, home):
    class PatientFederation(script.Federation):
        def start(self, command, **options):
            program = Path(sys.executable).with_name(command[0])
            return super().start([sys.executable, "-c", WITH_LONG_HEARTBEAT, program, *command[1:]], **options)

    return PatientFederation(home)


def test_stalled_node_returns_and_clients_receive_a_wrappers_noise(example):
    script, runs = SimpleNamespace(**runpy.run_path(str(example / "deploy.py"))), example / "runs"
    (example / "app" / "regression" / "client_app.py").write_text(STALLING_CLIENT)
    (example / "app" / "regression" / "server_app.py").write_text(NOISY_SERVER)
    with build_patient_federation(script, runs / "flower") as federation:
        federation.start_superlink()
        federation.start_supernode(0)
        federation.start_supernode(1)
        federation.submit(example / "app", {"out": str(runs)}).wait()
    result = json.loads((runs / "result.json").read_text())
    trained = sorted(int(file.stem.rpartition("-")[2]) for file in runs.glob("received-1-*"))
    noise = np.load(runs / "received-1-8.npy").std()
    print(f"{result}; the stalled node trained in rounds {trained}; noise in round 8: {noise:.4f}")  # noqa: T201
    # The stall lasts from round 2 to round 6. The last of these messages may still be alive when it ends.
    assert result["both"] in ([1, 7, 8], [1, 8])
    assert not {3, 4, 5} & set(trained)
    assert noise == pytest.approx(0.01 * 7**0.5, rel=0.05)


def test_late_node_killed_node_and_killed_server_replay_in_the_simulator(example, tmp_path):
    script, runs = SimpleNamespace(**runpy.run_path(str(example / "deploy.py"))), example / "runs"
    app = shutil.copytree(example / "app", tmp_path / "app")
    client, server = app / "regression" / "client_app.py", app / "regression" / "server_app.py"
    client.write_text(client.read_text().replace("app = ClientApp(mods=[identity_mod()])", HANG_IN_ROUND_TWO))
    server.write_text(server.read_text().replace("@app.main()\n", "") + ALL_RULES_AT_ONCE)
    config = {"out": str(runs), "num-server-rounds": 4, "timeout": 900}

    def finish(round):
        (runs / f"allow-{round}").touch()
        for out in (runs / rule for rule in RULES):
            script.wait_until(lambda out=out: (out / "schedule.npz").exists() and len(read_cohorts(out)) == round, run)

    with build_patient_federation(script, runs / "flower") as federation:
        federation.start_superlink()
        run = federation.submit(app, config)
        federation.start_supernode(0)
        victim = federation.start_supernode(1)
        finish(1)
        federation.start_supernode(2)
        (runs / "allow-2").touch()
        script.wait_until((runs / "hanging").exists, run)
        script.kill(victim)
        federation.start_supernode(1)
        finish(2)
        finish(3)
        os.kill(int((runs / "pid").read_text()), signal.SIGKILL)
        run = federation.submit(app, config)
        finish(4)
        run.wait()
    for rule in RULES:
        assert json.loads((runs / rule / "summary.json").read_text())["status"] == "completed"
        assert read_cohorts(runs / rule) == [[0, 1], [0, 2], [0, 1, 2], [0, 1, 2]]
        assert read_column(runs / rule, "num_crashed") == [0, 1, 0, 0]
        assert_replay_gives_the_model(example, rule)


def test_gossip_on_four_supernodes_survives_a_killed_node_and_a_killed_server(example, tmp_path):
    script, runs = SimpleNamespace(**runpy.run_path(str(example / "deploy.py"))), example / "runs"
    task = example / "app" / "regression" / "task.py"
    task.write_text(task.read_text().replace("FEATURES = 3, 4", "FEATURES = 4, 4"))
    app = shutil.copytree(example / "app", tmp_path / "app")
    client = app / "regression" / "client_app.py"
    client.write_text(client.read_text().replace("app = ClientApp(mods=[identity_mod()])", HANG_IN_ROUND_TWO))
    (app / "regression" / "server_app.py").write_text(GOSSIP_SERVER)
    with build_patient_federation(script, runs / "flower") as federation:
        for round in (0, 1, 2, 4):
            (runs / f"allow-{round}").touch()
        federation.start_superlink()
        run = federation.submit(app, {"out": str(runs)})
        nodes = [federation.start_supernode(client) for client in range(4)]
        script.wait_until((runs / "hanging").exists, run)
        script.kill(nodes[1])
        federation.start_supernode(1)
        script.wait_until((runs / "merged-3").exists, run)
        os.kill(int((runs / "pid").read_text()), signal.SIGKILL)
        assert len(read_cohorts(runs / "deployed")) == 2
        (runs / "allow-3").touch()
        federation.submit(app, {"out": str(runs)}).wait()
    assert read_cohorts(runs / "deployed") == [[0, 1, 2, 3], [0, 2, 3], [0, 1, 2, 3], [0, 1, 2, 3]]
    assert read_column(runs / "deployed", "num_crashed") == [0, 1, 0, 0]
    # The returning client pulls one model.
    assert read_column(runs / "deployed", "messages_delivered") == [8, 6, 9, 8]
    replay = fedsim.run(example / "scenario.yaml", out=example / "replay")
    replayed = [replay.client_params(client)["weight"] for client in range(4)]
    np.testing.assert_array_equal(np.load(runs / "models.npy"), replayed)
    assert len(np.unique(replayed, axis=0)) == 4


def test_two_of_three_connected_nodes_train_in_every_round_of_a_fleet_of_thirty(example):
    script = SimpleNamespace(**runpy.run_path(str(example / "deploy.py")))
    runs = example / "runs"
    task = example / "app" / "regression" / "task.py"
    task.write_text(task.read_text().replace("FEATURES = 3, 4", "FEATURES = 30, 4"))
    server = task.with_name("server_app.py")
    text = server.read_text().replace('"full"}', '"full", "select": {"size": 2}}')
    server.write_text(text.replace("min_available_nodes=1", "min_available_nodes=3"))
    with build_patient_federation(script, runs / "flower") as federation:
        federation.start_superlink()
        for client in (4, 17, 29):
            federation.start_supernode(client)
        config = {"out": str(runs / "deployed"), "strategy": "fedvarp", "num-server-rounds": 4, "timeout": 900}
        federation.submit(example / "app", config).wait()
    cohorts = read_cohorts(runs / "deployed")
    assert [len(cohort) for cohort in cohorts] == [2] * 4
    assert {client for cohort in cohorts for client in cohort} == {4, 17, 29}
    assert_replay_gives_the_model(example, "deployed")


def test_gossip_scenario_on_supernodes_gives_the_serial_results(tmp_path):
    script, file = SimpleNamespace(**runpy.run_path(str(EXAMPLE / "deploy.py"))), tmp_path / "s.yaml"
    returning = {"kind": "schedule", "cohorts": [[0], [0, 1]]}
    file.write_text(
        json.dumps(SCENARIO | {"strategy": {"name": "gossip", "preset": "churn"}, "participation": returning})
    )
    serial = fedsim.run(file, out=tmp_path / "serial").summary
    with build_patient_federation(script, tmp_path / "flower") as federation:
        federation.start_superlink()
        federation.start_supernode(0)
        federation.start_supernode(1)
        federation.submit(EXAMPLE.parents[1], {"scenario": str(file), "out": str(tmp_path / "run")}).wait()
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (summary["params_sha256"], summary["final"]) == (serial["params_sha256"], serial["final"])


def test_example_script_records_a_deployment_that_replays(example):
    subprocess.run([sys.executable, example / "deploy.py"], check=True)
    assert len(read_cohorts(example / "runs" / "deployed")) == 6
    assert_replay_gives_the_model(example, "deployed")


OPEN_CLIENTS = {
    "newer": """
import sys
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()

@app.train()
def train(message, context):
    assert "fedsim" not in sys.modules
    client, (x,) = context.node_config["partition-id"], message.content["arrays"].to_numpy_ndarrays()
    content = {"arrays": ArrayRecord([x - (x - (client + 1)) / 4]), "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict({**content, "who": ConfigRecord({"client-id": str(client)})}), reply_to=message)
""",
    "older": """
import sys
from flwr.client import ClientApp, NumPyClient

class Phone(NumPyClient):
    def fit(self, parameters, config):
        assert "fedsim" not in sys.modules
        return [parameters[0] - (parameters[0] - (self.client + 1)) / 4], 1, {"client-id": str(self.client)}

def client_fn(context):
    Phone.client = context.node_config["partition-id"]
    return Phone().to_client()

app = ClientApp(client_fn=client_fn)
""",
}
OPEN_SERVER = """
import os, pathlib, time
import numpy as np
from flwr.app import ArrayRecord
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
import fedsim.flower

def create(context, is_older):
    folder = pathlib.Path(context.run_config["out"])
    (folder / "pid").write_text(str(os.getpid()))

    def wait(round, *_):
        (folder / f"trained-{round}").touch()
        while not (folder / f"allow-{round}").exists():
            time.sleep(0.2)

    older = dict(num_rounds=4, evaluate_fn=wait, initial_parameters=ndarrays_to_parameters([np.zeros(1, "f")]))
    options = dict(min_available_nodes=1, fraction_evaluate=0.0, buffers=[], out=folder / "deployed")
    return fedsim.flower.strategy("fedstale_recent", **options, **(older if is_older else {})), wait

def server_fn(context):
    return ServerAppComponents(strategy=create(context, True)[0], config=ServerConfig(4, round_timeout=40))

app = ServerApp(server_fn=server_fn if IS_OLDER else None)
if not IS_OLDER:
    @app.main()
    def main(grid, context):
        strategy, wait = create(context, False)
        strategy.start(grid, ArrayRecord([np.zeros(1, "f")]), 4, 40, evaluate_fn=wait)
"""


@pytest.mark.parametrize("api", OPEN_CLIENTS)
def test_unannounced_nodes_join_and_leave_an_open_fleet_whose_server_restarts(api, example):
    script, runs = SimpleNamespace(**runpy.run_path(str(example / "deploy.py"))), example / "runs"
    (example / "app" / "regression" / "client_app.py").write_text(OPEN_CLIENTS[api])
    (example / "app" / "regression" / "server_app.py").write_text(OPEN_SERVER.replace("IS_OLDER", str(api == "older")))

    def allow(round):
        (runs / f"allow-{round}").touch()

    with build_patient_federation(script, runs / "flower") as federation:
        federation.start_superlink()
        first = federation.start_supernode(0)
        allow(0)
        run = federation.submit(example / "app", {"out": str(runs)})
        script.wait_until((runs / "trained-1").exists, run)
        federation.start_supernode(1)
        allow(1)
        script.wait_until((runs / "trained-2").exists, run)
        os.kill(int((runs / "pid").read_text()), signal.SIGKILL)
        first.terminate()
        first.wait()
        for round in (2, 3, 4):
            allow(round)
        federation.submit(example / "app", {"out": str(runs)}).wait()
    with np.load(runs / "deployed/schedule.npz") as record:
        assert (record["identities"].tolist(), int(record["rounds"])) == (["0", "1"], 4)
    scenario = {
        "extends": str(runs / "deployed/replay.yaml"),
        "data": {"dataset": "quadratic", "centers": [[1.0], [2.0]]},
        "model": {"name": "point", "init": [0.0]},
        "client": {"lr": 0.25, "local_steps": 1},
    }
    with np.load(runs / "deployed/params.npz") as deployed:
        (simulated,) = fedsim.run(scenario, out=example / "replay").client_params(0).values()
        np.testing.assert_allclose(simulated, deployed["0"], rtol=1e-6)
