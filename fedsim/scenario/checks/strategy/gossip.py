"""Check that gossip's options fit local training and the codec, and find those without an effect."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedsim.compression import Codec
from fedsim.compression.float16 import Float16
from fedsim.compression.log import Log
from fedsim.compression.none import NoCompression
from fedsim.core import LocalTrainingConfig, Strategy
from fedsim.core.config.serialization import get_config_options
from fedsim.participation import Participation
from fedsim.participation.processes.full import Full
from fedsim.plugins.users_members import get_function, is_used_by_own_methods, list_users_members
from fedsim.scenario.checks.features import HUGE_VECTOR_SIZE
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.strategies.peers import is_gossip

if TYPE_CHECKING:
    from fedsim.strategies.gossip import Gossip

_USE_AVERAGE = "to change the merge, give `strategy.average` a function of (models, weights)"
_USE_TOPOLOGY = "to change the graph, give `strategy.topology` a function of (round, present)"
_UNCALLED_METHODS = {
    **dict.fromkeys(("merge", "average", "aggregate"), _USE_AVERAGE),
    **dict.fromkeys(("find_graph", "topology"), _USE_TOPOLOGY),
    "build_diagnostics": "report your own metrics with `evaluate.hooks`",
}


@register_check("strategy.tracking", for_each_strategy=True)
def check_tracking_uses_plain_sgd(strategy: Strategy, client: LocalTrainingConfig) -> ProblemIterator:
    """Require SGD without momentum, because z_i must be the mean of the steps' gradients."""
    if not is_gossip(strategy) or not strategy.tracking:
        return
    text = "strategy.tracking reads the mean gradient from the update, which needs SGD without momentum"
    if client.optimizer != "sgd":
        yield ("client", "optimizer"), f"{text}; use sgd, or turn tracking off"
    elif client.momentum:
        yield ("client", "momentum"), f"{text}; remove this key, or turn tracking off"


def fit_to_codec(strategy: Strategy, uplink: Codec) -> Strategy:
    """Return gossip without a `preset` under the one that a codec allows, and any other strategy as it is."""
    if not is_gossip(strategy) or isinstance(uplink, NoCompression):
        return strategy
    if strategy.preset != "churn" or strategy.was_key_set_by_user("preset"):
        return strategy
    written = get_config_options(strategy, preset=True, implied=False)
    return type(strategy)(**written, preset="corrected")


@register_check("uplink", for_each_strategy=True)
def check_graph_of_compressed_gossip(
    strategy: Strategy, uplink: Codec | None, participation: Participation
) -> ProblemIterator:
    """Ask for the graph if clients are absent, because one choice hardly learns and the other hardly saves traffic."""
    if uplink is None or isinstance(participation, Full):
        return
    if fit_to_codec(strategy, uplink) is not strategy:
        choices = "`sampled` mixes the clients that are present, but resends the messages that they missed"
        text = f"is required with a codec if clients can be absent; {choices}, and `ring` sends little but mixes slowly"
        yield ("strategy", "topology"), text


@register_check("uplink", for_each_strategy=True)
def check_compressed_gossip(strategy: Strategy, uplink: Codec | None) -> ProblemIterator:
    """Reject what the public copies of CHOCO-SGD replace or cannot follow."""
    if not is_gossip(strategy) or uplink is None:
        return
    if uplink.feedback != "none":
        text = "gossip compresses the difference to a public copy, which already feeds the error back"
        yield ("uplink", "feedback"), f"{text}; remove this key"
    if strategy.asynchronous is not None and not isinstance(uplink, NoCompression):
        text = "with lost or delayed messages, the neighbors' copies of a compressed model would disagree"
        yield ("strategy", "asynchronous"), f"{text}; remove this key or `uplink`"
    from fedsim.strategies.gossip import list_mean_changes

    if isinstance(uplink, NoCompression):
        return
    fitted = fit_to_codec(strategy, uplink)
    assert is_gossip(fitted)
    for key, remedy in list_mean_changes(fitted):
        text = "does not keep the mean of all models, on which compressed gossip relies"
        if not fitted.was_key_set_by_user(key):
            text = f"is set by the preset {fitted.preset}, and {text}"
        yield ("strategy", key), f"{text}; {remedy}, or remove `uplink`"
    # These codecs only round each entry. For the others, no one value learns at every rate of compression.
    is_close = isinstance(uplink, Float16 | Log) or uplink.is_lossless(HUGE_VECTOR_SIZE)
    is_chosen = strategy.consensus_lr != 1 or strategy.was_key_set_by_user("consensus_lr")
    if not (is_close or is_chosen):
        text = "is required with a lossy codec, under which gossip can diverge at 1"
        yield ("strategy", "consensus_lr"), f"{text}; try 0.2 for top-10 %, qsgd or sign, and 0.05 for top-1 %"


def find_ineffective_gossip_options(rule: Gossip) -> ProblemIterator:
    """Yield a warning for each option, and each method of a subclass, that will not change the run."""
    from fedsim.graphs.sampled import TopologyAmongPresent
    from fedsim.strategies.gossip import Gossip

    if rule.balance == "none" and rule.cutoff != Gossip.cutoff:
        yield ("strategy", "cutoff"), "has no effect without `balance: intervals`"
    remedies = dict(_UNCALLED_METHODS)
    if isinstance(rule.topology, TopologyAmongPresent):
        cause = f"`topology: {rule.topology.kind}` draws the graph among the present clients"
        remedies["get_graph"] = f"{cause}; {_USE_TOPOLOGY}, or a fixed kind such as `ring`"
    cls = type(rule)
    members = list_users_members(cls)
    for name, remedy in remedies.items():
        if get_function(members.get(name)) and not is_used_by_own_methods(cls, name):
            yield ("strategy", "name"), f"no round calls {cls.__name__}.{name}; {remedy}"
