"""Subclasses and metrics that were written for an earlier release keep working beside what fedsim has added since."""

import inspect
from dataclasses import dataclass, replace

import pytest

import fedsim
from fedsim.compat.tables import FIRST_METRICS
from fedsim.core import PersonalMethod
from fedsim.metrics import METRICS, Metric, register
from fedsim.metrics.registry import is_built_in_metric, load_builtin_metrics
from fedsim.scenario import from_dict
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.gossip import Gossip
from tests.compat.added_members import find_added_members, list_public_classes
from tests.plugins.test_every_hook import BASE

REMEDY = "run python -m tests.compat.added_members"
look_up_as_fedsim = eval("lambda owner, name: getattr(owner, name)", {"__name__": "fedsim.caller"})


def test_an_override_with_the_signature_of_any_release_takes_all_current_arguments():
    methods = {(cls, *pair) for cls, members in list_public_classes() for pair in members.items() if all(pair)}
    methods = {one for one in methods if inspect.isfunction(inspect.getattr_static(one[0], one[1], None))}
    assert len(methods) > 1000
    failed = []
    for cls, name, words in methods:
        override = eval(f"lambda {', '.join(words.replace('=', '=None').split())}: 'mine'")
        parameters = inspect.signature(getattr(cls, name)).parameters.values()
        positional = [one.default for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD]
        old = {new: old for old, new in getattr(getattr(cls, name), "old_keywords", {}).items() if old in words}
        keywords = {old.get(one.name, one.name): one.default for one in parameters if one.kind is one.KEYWORD_ONLY}
        try:
            assert look_up_as_fedsim(type("Old", (cls,), {name: override}), name)(*positional, **keywords) == "mine"
        except (TypeError, AssertionError) as error:
            failed.append(f"{cls.__name__}.{name}({words}): {error}")
    assert not failed, REMEDY


def test_a_helper_may_have_any_name_that_was_added_later():
    def helper(self, a, b, c, d, e, f, g, h):
        return "mine"

    added = [(cls, name) for cls, names in find_added_members().items() for name in names if "(" not in name]
    assert (PersonalMethod, "predict") in added
    for cls, name in added:
        old = type("Old", (cls,), {name: helper})
        assert getattr(old, name) is helper
        assert look_up_as_fedsim(old, name) is not helper, f"{cls.__name__}.{name}: {REMEDY}"


def test_a_helper_with_the_name_of_a_later_option_survives_the_constructor():
    @dataclass(frozen=True, kw_only=True)
    class Old(FedAvg):
        def cutoff(self):
            return 3

    assert replace(Old(), server_lr=2.0).cutoff() == 3
    assert Old() == Old()


class Ahead(PersonalMethod):
    def predict(self, old, new):
        return 2 * new - old

    def train(self, lane):
        assert self.predict(1, 2) == 3
        lane.train()


class Renamed(PersonalMethod):
    def predict(self, result, arrays):
        return result.output


class Sometimes(Gossip):
    def exchange_messages(self, state, world, round, present, trained):
        return super().exchange_messages(state, world, round, present, trained[:0])


def test_a_helper_that_fits_the_arguments_is_told_from_an_override(tmp_path, caplog):
    fedsim.run(from_dict(BASE), out=tmp_path, personal={"method": Ahead}, evaluate={"clients": "all"})
    assert "Ahead.predict" in caplog.text
    assert look_up_as_fedsim(Renamed, "predict") is Renamed.predict


def test_gossip_runs_an_override_without_client_weights(tmp_path):
    run = fedsim.run(from_dict(BASE), out=tmp_path, strategy={"name": Sometimes}, participation={"kind": "full"})
    assert run.rounds.query("metric == 'messages_attempted'")["value"].tolist() == [0]


@pytest.fixture
def later_metrics():
    yield [name for name in METRICS if is_built_in_metric(name) and name not in FIRST_METRICS]
    load_builtin_metrics()


def test_a_metric_may_have_any_name_that_was_added_later(tmp_path, later_metrics):
    for name in later_metrics:
        register(Metric(name, "s" if name.endswith("_s") else "1", "my own", of=lambda round: 0.25))
    features = {"attack": {"kind": "backdoor", "clients": [0]}, "evaluate": {"clients": "all"}}
    rounds = fedsim.run(from_dict(BASE | features), out=tmp_path).rounds
    own = rounds[rounds["metric"].isin(later_metrics)]
    assert set(own["metric"]) == set(later_metrics) > {"attack_success_rate", "num_available"}
    assert set(own["value"]) == {0.25}
