"""The strategy beside Flower's FedAvg: under each of Flower's wrappers and mods, and in a ServerApp's own loop."""

import json
import logging

import flwr.clientapp.mod as flower_mods
import flwr.serverapp.strategy as flower
import numpy as np
import pytest
from flwr.app import DEFAULT_TTL, ConfigRecord, Error, Message

import fedsim.flower
from fedsim.core import ScenarioError
from tests.flower.superlink import SIZES, SuperLink, build_record, deploy, descend

KEY = "partition-id"
NODES, SHUFFLED = {500: 0, 600: 1, 700: 2}, {700: 0, 500: 1, 600: 2}
TWO_OF_THREE = {"kind": "uniform", "size": 2}
WRAPPERS = [name for name in flower.__all__ if name.startswith("DifferentialPrivacy")]
MODS = {name: getattr(flower_mods, name) for name in flower_mods.__all__}
MODS["LocalDpMod"] = flower_mods.LocalDpMod(1.0, 0.01, 1.0, 1e-5)


@pytest.fixture(autouse=True)
def _restore_numpys_generator():
    state = np.random.get_state()  # noqa: NPY002
    yield
    np.random.set_state(state)  # noqa: NPY002


def ours(rule="fedavg", **options):
    return fedsim.flower.strategy(rule, **{"num_clients": 3, "fraction_evaluate": 0.0, **options})


def wrap(name, inner, count=3, noise=0.3):
    if "Fixed" in name:
        return getattr(flower, name)(inner, noise, 1.0, count)
    return getattr(flower, name)(inner, noise, count, initial_clipping_norm=1.0, clipped_count_stddev=1.0)


def list_mods(wrapper):
    return [MODS["fixedclipping_mod" if "Fixed" in wrapper else "adaptiveclipping_mod"]] * ("Client" in wrapper)


def train(strategy, grid, rounds=4, **config):
    """Return the model of each round. Clients have equal weights, and Flower's noise is seeded."""

    def answer_in_order(messages, timeout):
        replies = grid.pull_messages(grid.push_messages(sorted(messages, key=lambda m: m.metadata.dst_node_id)))
        for reply in replies:
            if reply.has_content() and "metrics" in reply.content:
                reply.content["metrics"]["num-examples"] = 1
        return replies

    np.random.seed(0)  # noqa: NPY002
    grid.send_and_receive = answer_in_order
    result = strategy.start(grid, build_record(x=np.zeros(3, "f")), rounds, train_config=ConfigRecord(config))
    return [message.content["arrays"]["x"].numpy() for message in grid.received] + result.arrays.to_numpy_ndarrays()


@pytest.mark.parametrize("key", [None, KEY])
@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.slow
def test_clients_receive_the_noisy_models_of_flowers_fedavg(wrapper, key):
    strategies = wrap(wrapper, ours()), wrap(wrapper, flower.FedAvg(1.0, 0.0)), wrap(wrapper, ours(), noise=0.0)
    found, expected, plain = (train(one, SuperLink(NODES, key, descend, list_mods(wrapper))) for one in strategies)
    np.testing.assert_allclose(found, expected, atol=1e-6)
    assert np.abs(found[3] - plain[3]).max() > 0.01


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize(
    ("rule", "options"),
    [
        *((rule, {}) for rule in ("fedvarp", "mifa", "fedau", "median", "fedavgm", "fedadam", "fedexp")),
        ("fedstale", {"probabilities": 0.5}),
        ("fedavg", {"server_lr": 1.5}),
        ("fedavg", {"server_optimizer": {"kind": "adam"}}),
        ("fedavg", {"weights": "examples", "num_examples": SIZES}),
        ("fedavg", {"normalise": "inverse_probability", "probabilities": [0.5, 1, 1]}),
        ("fedavg", {"normalise": "inverse_probability", "probabilities": "estimated"}),
    ],
)
def test_rule_that_the_noise_does_not_cover_is_refused_before_training(wrapper, rule, options):
    grid = SuperLink(NODES, None, descend, list_mods(wrapper))
    with pytest.raises(ScenarioError, match=f"^strategy: .*{wrapper}"):
        train(wrap(wrapper, ours(rule, **options)), grid)
    assert not grid.trained
    if "Fixed" in wrapper:
        assert train(wrap(wrapper, ours(rule, **options), noise=0.0), grid)[-1].any()


@pytest.mark.parametrize(
    "options",
    [
        {"participation": TWO_OF_THREE},
        {"normalise": "population", "probabilities": 0.5},
        {"normalise": "inverse_probability", "probabilities": 2 / 3},
    ],
)
def test_sampling_within_the_wrappers_bound_is_accepted(options, logged):
    train(wrap("DifferentialPrivacyServerSideFixedClipping", ours(**options), 2), SuperLink(NODES), 8)
    assert not logged("dropped")


class Lazy(flower.FedAvg):
    def __init__(self, inner):
        super().__init__(fraction_evaluate=0.0)
        self.inner = inner

    def configure_train(self, *arguments):
        yield from self.inner.configure_train(*arguments)

    def aggregate_train(self, *arguments):
        return self.inner.aggregate_train(*arguments)


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_generator_does_not_hide_a_wrapper(wrapper):
    grid = SuperLink(NODES, None, descend, list_mods(wrapper))
    assert train(wrap(wrapper, Lazy(ours())), grid)[-1].any()
    with pytest.raises(ScenarioError, match=f"^strategy: .*{wrapper}"):
        train(Lazy(wrap(wrapper, Lazy(ours("fedstale")))), grid, 1)
    in_own_loop = wrap(wrapper, Lazy(ours("fedstale")))
    messages = in_own_loop.configure_train(1, build_record(x=np.zeros(3, "f")), ConfigRecord(), grid)
    with pytest.raises(ScenarioError, match=f"^strategy: .*{wrapper}"):
        in_own_loop.aggregate_train(1, grid.send_and_receive(messages, None))


@pytest.mark.parametrize("between", [lambda inner: inner, Lazy])
def test_round_with_too_few_valid_updates_for_the_noise_is_dropped(between, logged):
    grid = SuperLink(NODES, step=lambda x, client: x + (np.nan if client == 1 else 1))
    assert not np.any(train(wrap("DifferentialPrivacyServerSideFixedClipping", between(ours())), grid, 2))
    assert len(logged("round 2 is dropped")) == 1


@pytest.mark.parametrize("key", [None, KEY])
@pytest.mark.parametrize("mod", MODS)
@pytest.mark.slow
def test_mod_acts_as_under_flowers_fedavg(mod, key):
    strategies = ours(), flower.FedAvg(1.0, 0.0)
    found, expected = (train(one, SuperLink(NODES, key, descend, [MODS[mod]]), clipping_norm=0.1) for one in strategies)
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.parametrize("key", [None, KEY])
@pytest.mark.parametrize("mod", MODS)
def test_sampled_clients_train_under_each_mod_with_the_records_of_fedavg(mod, key, logged):
    grid = SuperLink(SHUFFLED, key, descend, [MODS[mod]])
    train(ours("fedstale", participation=TWO_OF_THREE), grid, 5, clipping_norm=0.1)
    assert len(grid.trained) == 10
    assert not logged()
    for message in grid.received:
        assert list(message.content) == ["arrays", "config"]
        assert list(message.content["config"]) == ["clipping_norm", "server-round"]


@pytest.mark.parametrize("mod", MODS)
def test_identity_mod_may_come_last(mod):
    grid = SuperLink(SHUFFLED, None, descend, [MODS[mod], fedsim.flower.identity_mod()])
    train(ours("fedstale", participation=TWO_OF_THREE), grid, 6, clipping_norm=0.1)
    assert [round for round, _ in grid.trained if round > 2] == [3, 3, 4, 4, 5, 5, 6, 6]


@pytest.mark.parametrize("is_copied", [False, True])
@pytest.mark.parametrize("groups", [("train-1", "train-2"), ("0", "1"), ("same", "same"), ("", "")])
def test_own_loop_may_set_the_group_and_change_the_model(groups, is_copied):
    strategy, grid, x = ours("fedvarp"), SuperLink(NODES, KEY), np.zeros(3, "f")
    for round, group in enumerate(groups, 1):
        messages = list(strategy.configure_train(round, build_record(x=x + 10), ConfigRecord(), grid))
        if is_copied:
            messages = [Message(message.content, message.metadata.dst_node_id, "train") for message in messages]
        for message in messages:
            message.metadata.group_id = group
        x = strategy.aggregate_train(round, grid.send_and_receive(messages))[0]["x"].numpy()
    assert x == pytest.approx([20 + 2 / 3] * 3)


@pytest.mark.parametrize("arrays", [{"x": np.zeros(4, "f")}, {"y": np.zeros(3, "f")}])
def test_another_model_in_a_later_round_is_rejected(arrays):
    strategy, grid = ours(), SuperLink(NODES)
    strategy.start(grid, build_record(x=np.zeros(3, "f")), 1)
    with pytest.raises(ScenarioError, match=r"^arrays: "):
        strategy.configure_train(2, build_record(**arrays), ConfigRecord(), grid)


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize(("timeout", "ttl"), [(600, 660), (100_000, 110_000), (None, DEFAULT_TTL)])
def test_messages_expire_soon_after_their_round(timeout, ttl, is_wrapped):
    strategy, grid, sent = ours(fraction_evaluate=1.0), SuperLink(NODES), []
    grid.faults = dict.fromkeys(NODES, lambda message, reply: sent.append(message.metadata) or reply)
    strategy = wrap(WRAPPERS[-1], strategy) if is_wrapped else strategy
    strategy.start(grid, build_record(x=np.zeros(3, "f")), 2, timeout)
    assert {metadata.message_type for metadata in sent} == {"train", "evaluate"}
    assert [metadata.ttl for metadata in sent] == pytest.approx([ttl] * 12)


def fail(message, reply):
    return Message(Error(2, "no disk"), reply_to=message)


def test_deployment_without_any_training_says_so(tmp_path, logged):
    grid = SuperLink(NODES)
    grid.faults = dict.fromkeys(NODES, fail)
    deploy(grid, "fedavg", 2, out=tmp_path / "run")
    assert len(logged("no disk", logging.ERROR)) == 2
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["reason"]

    deploy(SuperLink(NODES), "fedavg", 3, out=tmp_path / "run")
    deploy(grid, "fedavg", 4, out=tmp_path / "run")
    assert len(logged("", logging.ERROR)) == 2
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["reason"] is None


def test_wrapper_that_drops_every_round_is_reported(logged):
    grid = SuperLink(NODES)
    grid.faults[600] = fail
    wrap(WRAPPERS[-1], ours()).start(grid, build_record(x=np.zeros(3, "f")), 3)
    assert len(logged("", logging.ERROR)) == 2
