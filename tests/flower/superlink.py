"""An in-process stand-in for a SuperLink. test_real_deployment.py checks the same behavior on a real one."""

import csv
import uuid

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server.superlink.linkstate.utils import create_message_error_unavailable_res_message
from flwr.supercore.task_identity import TaskIdentity

import fedsim.flower

SIZES = [10, 90, 900]
CENTERS = np.float32([[1, -2, 0.5], [3, 1, -1], [-2, 0.25, 4]])


def build_record(**arrays):
    return ArrayRecord({name: Array(np.asarray(values)) for name, values in arrays.items()})


def add_unit_vector(x, client):
    return x + np.eye(3, dtype=np.float32)[client % 3]


def descend(x, client):
    return x - np.float32(0.25) * (x - CENTERS[client])


class SuperLink:
    """`nodes` maps IDs to partitions. A `dead` node is still listed, and `faults` change a node's replies."""

    def __init__(self, nodes, key=None, step=add_unit_vector, mods=()):
        TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
        self.nodes, self.step = dict(nodes), step
        self.dead, self.without_mod = set(), set()
        self.faults, self.replies, self.contexts, self.run_config = {}, {}, {}, {}
        self.trained, self.received = [], []
        self.app = ClientApp(mods=[fedsim.flower.identity_mod(key), *mods] if key else list(mods))
        self.app.train()(self.train)
        self.app.evaluate()(self.evaluate)

    def train(self, message, context):
        client = context.node_config["partition-id"]
        self.trained.append((message.content["config"]["server-round"], client))
        reply = self.evaluate(message, context)
        self.received.append(message)
        arrays = {name: self.step(array.numpy(), client) for name, array in message.content["arrays"].items()}
        reply.content["arrays"] = build_record(**arrays)
        return reply

    def evaluate(self, message, context):
        client = context.node_config["partition-id"]
        metrics = MetricRecord({"num-examples": SIZES[client % 3], "loss": float(client)})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    def list_rounds(self, client):
        return [round for round, trained in self.trained if trained == client]

    def get_node_ids(self):
        return list(self.nodes)

    def answer(self, message):
        node = message.metadata.dst_node_id
        if node in self.dead or node not in self.nodes:
            return create_message_error_unavailable_res_message(message.metadata, "node_unavail")
        site = chr(ord("z") - self.nodes[node]) if self.nodes[node] < 26 else f"site {self.nodes[node]}"
        config = {"partition-id": self.nodes[node], "num-partitions": 3, "site": site}
        context = self.contexts.setdefault(node, Context(1, node, config, RecordDict(), self.run_config))
        try:
            reply = (self.train if node in self.without_mod else self.app)(message, context)
        except ValueError as error:
            return Message(Error(2, str(error)), reply_to=message)
        return self.faults[node](message, reply) if node in self.faults else reply

    def push_messages(self, messages):
        ids = []
        for message in messages:
            ids.append(uuid.uuid4().hex)
            message.metadata.__dict__["_message_id"] = ids[-1]
            self.replies[ids[-1]] = self.answer(message)
        return ids

    def pull_messages(self, ids):
        return [reply for key in ids if (reply := self.replies.pop(key, None)) is not None]

    def send_and_receive(self, messages, *, timeout=None):
        return self.pull_messages(self.push_messages(messages))


def deploy(grid, rule, rounds, changes=None, *, start=None, **options):
    """Return the final model. `changes` has, by round, the nodes from then on, or a function to call before it."""

    def evaluate(round, arrays):
        change = (changes or {}).get(round + 1, grid.nodes)
        if callable(change):
            change()
        else:
            grid.nodes = dict(change)
        return MetricRecord({"loss": float(arrays["x"].numpy().sum())})

    strategy = fedsim.flower.strategy(rule, **{"num_clients": 3, "fraction_evaluate": 0.0, **options})
    arguments = {"initial_arrays": ArrayRecord({"x": Array(np.zeros(3, np.float32))}), **(start or {})}
    return strategy.start(grid, num_rounds=rounds, evaluate_fn=evaluate, **arguments).arrays["x"].numpy()


def read_column(folder, name):
    with (folder / "rounds.csv").open() as file:
        return [float(row[name]) if row[name] else None for row in csv.DictReader(file)]


def read_cohorts(folder):
    with np.load(folder / "schedule.npz") as schedule:
        return [np.flatnonzero(row).tolist() for row in np.unpackbits(schedule["matrix"], axis=1)]


def read_files(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}
