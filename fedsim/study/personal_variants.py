"""Compare personalization methods (`--personal`): each method is a variant, and two baselines are always added."""

from __future__ import annotations

from collections.abc import Iterable

from fedsim.core import ScenarioError
from fedsim.scenario import plain_text
from fedsim.study.strategies import AskedVariant, parse

LOCAL, FINETUNE = "local", "finetune"
"""The baselines: local training only, and FedAvg with fine-tuning before each evaluation."""


def build_personal_variants(methods: str | Iterable[str]) -> list[AskedVariant]:
    """Return the entries of a comparison for methods written as `name:option=value,...`, followed by the baselines.

    A baseline that is listed, for example to set its options, is not added again.

    >>> [variant["name"] for variant in build_personal_variants("ditto:proximal_mu=0.1,finetune:epochs=3")]
    ['ditto:proximal_mu=0.1', 'finetune:epochs=3', 'local']

    Raises
    ------
    ScenarioError : the syntax is invalid, or `finetune` has an unknown option.
    """
    try:
        listed = parse(methods if isinstance(methods, str) else ",".join(methods))
    except ScenarioError as error:
        raise ScenarioError("--personal: write method or method:option=value, as in fedper,apfl:alpha=0.5") from error
    listed += [(name, {}) for name in (LOCAL, FINETUNE) if all(name != given for given, _ in listed)]
    return [_build_variant(name, options) for name, options in listed]


def _build_variant(name: str, options: dict[str, str]) -> AskedVariant:
    variant = AskedVariant(name=":".join([name, *(f"{key}={value}" for key, value in options.items())]))
    values = {key: plain_text(value) for key, value in options.items()}
    if name == FINETUNE:
        if unknown := sorted(values.keys() - {"epochs"}):
            raise ScenarioError(f"--personal: {FINETUNE} has only the option epochs, got {unknown[0]}")
        variant |= {"personal": None, "strategy": {"name": "fedavg"}}
        variant["evaluate.personal_epochs"] = values.get("epochs", 1)
    elif name == LOCAL:  # Nothing is aggregated, so the scenario's strategy has no meaning.
        variant |= {"personal": {"method": name, **values}, "strategy": {"name": "fedavg"}}
    else:
        variant["personal"] = {"method": name, **values}
    return variant
