"""The options of gossip. Only the cases that `draw_gossip_case` draws have them."""

from tests.combinations.features import Axis, Feature, inert_with

GRAPHS = {
    "path graph": {"strategy.topology": {"kind": "path"}},
    "complete graph": {"strategy.topology": {"kind": "complete"}},
    "redrawn graph": {"strategy.topology": {"kind": "fresh_regular", "degree": 3}},
    "sampled graph": {"strategy.topology": {"kind": "sampled", "degree": 3}},
    "directed graph": {"strategy.topology": {"kind": "one_peer_exponential"}},
}
CORRECTED = Feature({"strategy.correction": "variance"}, is_inert=inert_with("gossip-async"))


def exchanges_little(case, run):
    """With few messages, the option may never act."""
    return case.has("shares nothing") or sum(map(bool, run.read("messages_delivered").values())) < 3


AXES = [
    Axis("graph", 0, GRAPHS, inert_with("participation")),
    Axis("edge drops", 0, {"dropped edges": {"strategy.edge_drop_fraction": 0.3}}, exchanges_little),
    Axis("consensus", 0, {"consensus_lr": {"strategy.consensus_lr": 0.4}}, exchanges_little),
    Axis("gradient tracking", 0, {"tracking": {"strategy.tracking": True}}, exchanges_little),
    # Whether anybody returns to an older neighbor is up to chance.
    Axis("rejoin", 0, {"pull": {"strategy.rejoin": "pull"}}, lambda case, run: True),
    Axis("variance correction", 0, {"corrected": CORRECTED}, exchanges_little),
]
CHANCES = {axis.name: 0.4 for axis in AXES} | {"uplink": 0.7, "weights": 0.4, "correction": 0}
