"""A Flower app behaves the same under `fedsim flower-app` as under Flower's own simulation."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.engine.apps import read_results, run_with_fedsim, run_with_flower, write

pytestmark = pytest.mark.slow

ALIAS = """
@client.train()
def train(msg, context):
    config = msg.content["config"]
    config["lr"] *= 0.5
    model = msg.content["arrays"].to_numpy_ndarrays()[0] + config["lr"]
    metrics = MetricRecord({"num-examples": 1, "lr": config["lr"]})
    return Message(RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics}), reply_to=msg)

@server.main()
def main(grid, context):
    ids = nodes(grid)
    found = FedAvg(fraction_evaluate=0.0).start(
        grid=grid, initial_arrays=ArrayRecord([np.zeros(1)]), num_rounds=2, train_config=ConfigRecord({"lr": 1.0}))
    print("RESULT", found.arrays.to_numpy_ndarrays()[0], dict(found.train_metrics_clientapp[2]))
    content = RecordDict({"config": ConfigRecord({"lr": 1.0}), "arrays": ArrayRecord([np.zeros(1)])})
    ask(grid, ids, "train", content)
    print("RESULT", content["config"]["lr"])
"""
EDITS = """
@client.query()
def query(msg, context):
    mine = context.state.metric_records.setdefault("mine", MetricRecord({"x": 1.0}))
    return Message(RecordDict({"m": mine}), reply_to=msg)

@server.main()
def main(grid, context):
    ids = nodes(grid)
    for reply in ask(grid, ids):
        reply.content["m"]["x"] *= 100
    print("RESULT", [reply.content["m"]["x"] for reply in ask(grid, ids)])
"""
METADATA = """
@client.query("metadata")
def describe(msg, context):
    meta = msg.metadata
    seen = {"ttl": meta.ttl, "id": meta.message_id != "", "group": meta.group_id, "from": meta.src_node_id,
        "node": meta.dst_node_id == context.node_id, "run": meta.run_id == context.run_id,
        "sent": meta.created_at > 0, "type": meta.message_type}
    return Message(RecordDict({"m": ConfigRecord(seen)}), reply_to=msg)

def metadata(grid, ids):
    reply = ask(grid, ids[:1], "query.metadata", ttl=100.0, group_id="7")[0]
    print("RESULT", sorted(reply.content["m"].items()), 0 < reply.metadata.ttl <= 100)
    print("RESULT", reply.metadata.message_id != "", reply.metadata.src_node_id == ids[0], reply.metadata.group_id)
    message = Message(RecordDict(), dst_node_id=ids[0], message_type="query.metadata")
    print("RESULT", repr(message.metadata.message_id))
    pushed = list(grid.push_messages([message]))
    print("RESULT", pushed == [message.metadata.message_id])
    found = []
    while not found:
        found = list(grid.pull_messages(pushed))
        time.sleep(0.05)
    print("RESULT", found[0].metadata.reply_to_message_id == pushed[0])
    print("RESULT", [reply.error.code for reply in grid.pull_messages(pushed)])
    print("RESULT", [reply.error.code for reply in grid.pull_messages(["never sent"])])
    print("RESULT", len(ask(grid, [ids[-1] + 77], "query.metadata", timeout=1.0)))
    try:
        list(grid.push_messages([found[0]]))
    except ValueError as error:
        print("RESULT", str(error)[:15])
"""
ERRORS = """
@client.train()
def train(msg, context):
    return Message(RecordDict(), reply_to=msg)

@client.query()
def query(msg, context):
    mine = context.state.metric_records.setdefault("mine", MetricRecord({"calls": 0}))
    mine["calls"] += 1
    if context.node_config["partition-id"] == 1 and mine["calls"] == 2:
        raise ValueError("no data here")
    return Message(RecordDict({"m": mine}), reply_to=msg)

@server.main()
def main(grid, context):
    ids = nodes(grid)
    for _ in range(3):
        replies = ask(grid, ids)
        print("RESULT", sorted(reply.content["m"]["calls"] for reply in replies if reply.has_content()))
        errors = [reply.error for reply in replies if reply.has_error()]
        print("RESULT", [(error.code, "no data here" in error.reason) for error in errors])
    ask(grid, ids[:1], "train")  # Unlike Flower, fedsim fails an app in which every training fails.
    reply = ask(grid, ids[:1], "train.missing")[0]
    print("RESULT", reply.error.code, "No train function registered with name 'missing'" in reply.error.reason)
    metadata(grid, ids)  # now that all workers are up: a message has its time to live
"""
# Client 0 answers a query only once a file named after the message's group exists. No test needs a fast machine.
SLOW_CLIENT = """
from pathlib import Path

@client.query()
def query(msg, context):
    while context.node_config["partition-id"] == 0 and not Path(__file__).with_name(msg.metadata.group_id).exists():
        time.sleep(0.05)
    return train(msg, context)

@client.train()
def train(msg, context):
    return Message(RecordDict({"m": MetricRecord({"who": context.node_config["partition-id"]})}), reply_to=msg)

@server.main()
def main(grid, context):
    ids = nodes(grid)
    ask(grid, ids, "train")  # wait for all workers to start
    queries = [Message(RecordDict(), dst_node_id=n, message_type="query", group_id="first") for n in ids]
    pushed = list(grid.push_messages(queries))
    arrived, replies = [], list(grid.pull_messages(pushed))
    print("RESULT poll", len(replies) < len(ids))
    while True:
        arrived += [reply.content["m"]["who"] for reply in replies]
        pushed = [sent for sent in pushed if sent not in {reply.metadata.reply_to_message_id for reply in replies}]
        if not pushed:
            break
        if len(arrived) >= REPLIES_BEFORE_CLIENT_0:
            Path(__file__).with_name("first").touch()
        time.sleep(0.05)
        replies = list(grid.pull_messages(pushed))
    print("RESULT last", arrived[-1], sorted(arrived))
    began = time.time()
    print("RESULT in time", sorted(reply.content["m"]["who"] for reply in ask(grid, ids, timeout=3.0, group_id="next")))
    print("RESULT waited", time.time() - began > 2.5)
    expired = [reply.error.code for reply in ask(grid, ids[:1], ttl=0.5, group_id="next") if reply.has_error()]
    print("RESULT expired", expired)
    Path(__file__).with_name("next").touch()
"""
SECURE = """
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg as Legacy
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

class Number(NumPyClient):
    def __init__(self, number):
        self.number = number
    def fit(self, parameters, config):
        return [parameters[0] + self.number], 1, {}

client = ClientApp(lambda context: Number(context.node_config["partition-id"]).to_client(), mods=[secaggplus_mod])

@server.main()
def main(grid, context):
    nodes(grid)
    seen = []
    strategy = Legacy(fraction_evaluate=0.0, min_fit_clients=4, min_available_clients=4,
        evaluate_fn=lambda number, parameters, config: seen.append(parameters[0]),
        initial_parameters=ndarrays_to_parameters([np.zeros(2)]))
    legacy = LegacyContext(context=context, config=ServerConfig(num_rounds=2), strategy=strategy)
    DefaultWorkflow(fit_workflow=SecAggPlusWorkflow(num_shares=3, reconstruction_threshold=2))(grid, legacy)
    print("RESULT", [np.round(model, 1).tolist() for model in seen])
"""
APPS = {"alias": ALIAS, "metadata and errors": METADATA + ERRORS, "secure aggregation": SECURE}


WITH_AND_WITHOUT_HOSTS = pytest.mark.parametrize(
    "options",
    [(), pytest.param(("--hosts", "2"), marks=[pytest.mark.ray, pytest.mark.full])],
    ids=["one", "hosts"],
)


@pytest.fixture
def ray_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="fl-", dir="/tmp") as folder:  # a socket's path has at most 107 bytes
        yield Path(folder)


@pytest.mark.ray
@pytest.mark.full
@pytest.mark.parametrize("body", APPS.values(), ids=APPS)
def test_app_behaves_as_in_flower_simulation(body: str, tmp_path: Path, ray_folder: Path) -> None:
    app = write(tmp_path, body)
    under_flower = read_results(run_with_flower(app, ray_folder))
    assert under_flower
    assert read_results(run_with_fedsim(app)) == under_flower
    assert read_results(run_with_fedsim(app, "--hosts", "2")) == under_flower


@pytest.mark.ray
@pytest.mark.full
def test_slow_client_does_not_block_others_on_two_hosts(tmp_path: Path) -> None:
    reported = read_results(
        run_with_fedsim(write(tmp_path, f"REPLIES_BEFORE_CLIENT_0 = 3{SLOW_CLIENT}"), "--hosts", "2")
    )
    assert reported == ["poll True", "last 0 [0, 1, 2, 3]", "in time [1, 2, 3]", "waited True", "expired [3]"]


@pytest.mark.slow
def test_push_returns_immediately_and_timeouts_apply(tmp_path: Path) -> None:
    reported = read_results(run_with_fedsim(write(tmp_path, f"REPLIES_BEFORE_CLIENT_0 = 0{SLOW_CLIENT}")))
    assert reported[0] == "poll True"
    assert reported[3:] == ["waited True", "expired [3]"]


@WITH_AND_WITHOUT_HOSTS
def test_messages_and_replies_are_copies(options: tuple[str, ...], tmp_path: Path) -> None:
    assert read_results(run_with_fedsim(write(tmp_path, ALIAS), *options)) == ["[1.] {'lr': 0.5}", "1.0"]


@WITH_AND_WITHOUT_HOSTS
def test_server_edits_to_reply_do_not_reach_client(options: tuple[str, ...], tmp_path: Path) -> None:
    # Between real machines they never do. Flower's simulation differs: it pickles reply and context together.
    assert read_results(run_with_fedsim(write(tmp_path, EDITS), *options)) == ["[1.0, 1.0, 1.0, 1.0]"]


def test_secure_aggregation_gives_mean_model(tmp_path: Path) -> None:
    assert read_results(run_with_fedsim(write(tmp_path, SECURE))) == ["[[0.0, 0.0], [1.5, 1.5], [3.0, 3.0]]"]
