"""Check that `model.lora` fits the rest of the scenario."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.core import Strategy
from fedsim.core.needs import collect_lacks
from fedsim.core.strategy_traits import read_traits
from fedsim.data.traits import DataConfig
from fedsim.models.config import Model
from fedsim.models.initialization import WeightsFile
from fedsim.models.lora import find_lora
from fedsim.models.lora.methods.base import CombiningMethod
from fedsim.models.traits import read_model_traits
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import ProbeConfig
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.shorthands.base import FedAvgWithHook


@register_check("model.lora")
def check_lora_initialization(model: Model) -> ProblemIterator:
    """Reject initializers that would randomize the LoRA matrix B, because training must start from the base model."""
    init = read_model_traits(model).init
    if find_lora(model) is not None and init != "module" and not isinstance(init, WeightsFile):
        text = f"{init} would reinitialize the LoRA adapters, but their factor B must start at zero"
        yield ("model", "init"), f"{text}; remove this key, or load the base with `init: {{file: ...}}`"


@register_check("model.lora")
def check_number_of_lora_ranks(model: Model, data: DataConfig) -> ProblemIterator:
    """Require one rank per client, if the number of clients is known."""
    lora = find_lora(model)
    if lora is not None and data.num_clients is not None:
        yield from ((("model", "lora", "client_ranks"), text) for text in lora.check_number_of_ranks(data.num_clients))


@register_check("model.lora", for_each_strategy=True)
def check_strategy_of_lora_method(model: Model, strategy: Strategy, probe: ProbeConfig | None) -> ProblemIterator:
    """Require plain FedAvg for a method that combines the factors itself."""
    lora = find_lora(model)
    if lora is None or not isinstance(method := lora.method_implementation, CombiningMethod):
        return
    reason = f"model.lora.method: {lora.method} combines the factors itself"
    for key, remedy in _find_departures_from_fedavg(strategy, method):
        yield ("strategy", key), f"{reason}; {remedy}, or use method: fedit or ffa"
    if probe is not None:
        yield ("probe",), f"{reason}, so their update cannot be probed; remove `probe`, or use method: fedit or ffa"


def _find_departures_from_fedavg(strategy: Strategy, method: CombiningMethod) -> Iterator[tuple[str, str]]:
    name = read_traits(strategy).name
    rule = strategy.rule
    is_fedavg = isinstance(rule, FedAvg) and (type(rule).ask, type(rule).step) == (FedAvg.ask, FedAvg.step)
    if not (is_fedavg or isinstance(rule, FedAvgWithHook)) or "single_rule" in collect_lacks(strategy):
        yield "name", f"use fedavg instead of {name}"
        return
    keys = ["server_optimizer", "server_weight_decay", "server_noise", "correction"]
    keys += ["normalise", "server_lr", "server_schedule"] if method.needs_mean else []
    for key in keys:
        default = getattr(FedAvg(), key)
        if getattr(rule, key, default) != default:
            yield (key, f"remove `{key}`") if name == "fedavg" else ("name", f"use fedavg without `{key}`")
