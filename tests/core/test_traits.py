"""Traits name real members, so that a rename cannot turn a check off in silence."""

from dataclasses import dataclass, fields

import pytest

from fedsim import data, models, strategies
from fedsim.core.strategy_traits import StrategyTraits, read_traits
from fedsim.core.traits import ABSENT
from fedsim.data.plugin import CustomData
from fedsim.data.traits import DataTraits
from fedsim.models.traits import ModelTraits
from fedsim.plugins.extension_point import PluginConfig
from fedsim.scenario import from_dict
from fedsim.scenario.checks.triggers import list_checks
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.mifa import MIFA

SECTIONS = {"strategy": (strategies, StrategyTraits), "model": (models, ModelTraits), "data": (data, DataTraits)}


@pytest.mark.parametrize("section", SECTIONS)
def test_each_trait_and_trigger_names_a_member_of_a_built_in(section):
    package, traits = SECTIONS[section]
    classes = list(package.get_catalog().values())
    if section == "data":
        classes.append(CustomData)
    members = set(dir(PluginConfig))
    for cls in classes:
        members.update(dir(cls), (option.name for option in fields(cls)))
    triggers = {one.key for check in list_checks() for one in check.triggers if one.section == section and one.key}
    assert triggers
    assert triggers | set(traits._fields) <= members


def test_an_absent_option_differs_from_one_that_is_none():
    assert read_traits(FedAvg()).cutoff is None
    assert read_traits(MIFA()).cutoff is ABSENT
    assert read_traits(MIFA()).divides_by_participants
    assert not read_traits(FedAvg(normalise="population")).divides_by_participants
    assert read_traits(None) == StrategyTraits()


def test_a_wrapper_and_its_rule_have_their_own_traits():
    base = {"name": "t", "rounds": 1, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}
    strategy = from_dict(
        base | {"strategy": {"name": "ifca", "clusters": 2, "inner": {"name": "fedprox", "proximal_mu": 0.3}}}
    ).strategy
    assert read_traits(strategy).proximal_mu is None
    assert read_traits(strategy).num_initial_models == 2
    assert read_traits(strategy.rule).proximal_mu == 0.3


def test_a_users_unrelated_property_may_raise_but_a_declaration_may_not():
    @dataclass(frozen=True, kw_only=True)
    class Unrelated(FedAvg):
        @property
        def keep(self):
            raise NotImplementedError

    @dataclass(frozen=True, kw_only=True)
    class Faulty(FedAvg):
        @property
        def num_server_examples(self):
            raise NotImplementedError

    assert read_traits(Unrelated()) == read_traits(FedAvg())
    with pytest.raises(NotImplementedError):
        read_traits(Faulty())
