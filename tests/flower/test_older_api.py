"""The strategy in Flower's own older loop, and a `NumPyClient` under the message API."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, Error, Message
from flwr.client import ClientApp, NumPyClient
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, SimpleClientManager
from flwr.server.client_proxy import ClientProxy

import fedsim.flower
from tests.flower.superlink import SIZES, SuperLink, descend, read_cohorts

START = np.zeros(3, np.float32)
OPTIONS = {"weights": "examples", "buffers": [], "average_rounds": 2, "client": {"lr": 0.5}}


class Phone(NumPyClient):
    def __init__(self, number):
        self.number = number

    def fit(self, parameters, config):
        assert config["lr"] == 0.5
        return [descend(parameters[0], self.number)], SIZES[self.number], {"client-id": f"phone {self.number}"}

    def evaluate(self, parameters, config):
        return float(self.number), SIZES[self.number], {}


class Proxy(ClientProxy):
    get_properties = get_parameters = reconnect = None

    def fit(self, ins, timeout, group_id):
        return Phone(int(self.cid)).to_client().fit(ins)

    def evaluate(self, ins, timeout, group_id):
        return Phone(int(self.cid)).to_client().evaluate(ins)


def run_older_loop(rounds, **options):
    manager = SimpleClientManager()
    for number in range(3):
        manager.register(Proxy(str(number)))
    options |= {"initial_parameters": ndarrays_to_parameters([START]), "num_rounds": rounds}
    options["evaluate_fn"] = lambda round, arrays, config: (arrays[0].sum(), {"first": arrays[0][0]})
    server = Server(client_manager=manager, strategy=fedsim.flower.strategy("fedstale_recent", **OPTIONS, **options))
    history, _ = server.fit(rounds, None)
    return parameters_to_ndarrays(server.parameters)[0], history


def run_newer_loop(grid):
    return fedsim.flower.strategy("fedstale_recent", **OPTIONS).start(grid, ArrayRecord([START]), 4)


def test_both_apis_and_both_kinds_of_client_give_one_model():
    expected = run_newer_loop(SuperLink({1: 0, 2: 1, 3: 2}, step=descend)).arrays["0"].numpy()
    model, history = run_older_loop(4)
    assert model.tobytes() == expected.tobytes()
    assert history.losses_centralized[-1] == (4, pytest.approx(expected.sum()))
    assert history.losses_distributed[-1] == (4, pytest.approx(1.89))

    grid = SuperLink({1: 0, 2: 1, 3: 2})
    grid.app = ClientApp(client_fn=lambda context: Phone(context.node_config["partition-id"]).to_client())
    answer = grid.answer

    def report_errors(message):
        try:
            return answer(message)
        except KeyError as error:
            return Message(Error(2, repr(error)), reply_to=message)

    grid.answer = report_errors
    result = run_newer_loop(grid)
    assert result.arrays["0"].numpy().tobytes() == expected.tobytes()
    assert result.evaluate_metrics_clientapp[4]["loss"] == pytest.approx(1.89)


@pytest.mark.slow
def test_the_older_loop_continues_a_saved_deployment(tmp_path):
    run_older_loop(2, out=tmp_path / "out")
    model, history = run_older_loop(4, out=tmp_path / "out")
    assert model.tobytes() == run_older_loop(4)[0].tobytes()
    assert [round for round, _ in history.losses_centralized] == [3, 4]
    assert fedsim.load(tmp_path / "out")["round"].max() == 4
    again, history = run_older_loop(4, out=tmp_path / "out")
    assert again.tobytes() == model.tobytes()
    assert history.metrics_centralized["first"] == [(4, model[0])]


@pytest.mark.slow
def test_a_closed_fleet_counts_each_client_that_names_itself(tmp_path):
    select = {"kind": "full", "select": {"size": 2}}
    names = [f"phone {number}" for number in range(3)]
    for order in (names, names[::-1]):
        out = tmp_path / order[0]
        run_older_loop(3, num_clients=3, identities=order, participation=select, out=out)
        assert list(map(len, read_cohorts(out))) == [2, 2, 2]
