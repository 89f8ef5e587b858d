"""The server's optimizer and learning rate, the buffered server, and the storage of updates."""

from tests.combinations.features import SPEEDS, Axis, Feature, always, inert_with


def optimizer(kind, keys=None, **options):
    return Feature({"strategy.server_optimizer": {"kind": kind, **options}, **(keys or {})}, ("sensitive",))


def buffered(*tags, **options):
    return Feature({"server": {"kind": "buffered", **options}, "rounds": 8, "devices.steps_per_s": SPEEDS}, tags)


def nobody_returns(case, run):
    return not run.has_returning_client


OPTIMIZERS = {
    **{
        f"server-{kind}": optimizer(kind, {"strategy.server_lr": 0.05})
        for kind in ("adabelief", "adagrad", "adam", "lamb", "yogi")
    },
    "server-momentum": optimizer("momentum"),
    "server-muon": optimizer("muon"),
    "server-fixed_muon": optimizer("fixed_muon"),
    "server-fedhyper": optimizer("fedhyper"),
    "server-amplify": optimizer("amplify", period=2, factor=1.5),
}
RATES = {
    "server_lr": {"strategy.server_lr": 0.5},
    "server_schedule": {"strategy.server_schedule": {"kind": "inverse_sqrt"}},
    "server_weight_decay": {"strategy.server_weight_decay": 0.01},
}
BUFFERED = {
    "buffered-1": buffered("one at a time"),
    "buffered-3": buffered(buffer=3, concurrency=4),
    "buffered-stale": buffered(buffer=2, max_staleness=1, refill="step"),
}
MEMORY = {
    "bfloat16": Feature({"memory.dtype": "bfloat16"}, ("sensitive",), nobody_returns),
    "int8": Feature({"memory.dtype": "int8"}, ("sensitive",), nobody_returns),
    "disk": Feature({"memory.tier": "disk"}, ("observer",), always),
    "audit": Feature({"memory.audit": 2}, ("observer",)),
}
AXES = [
    Axis("server optimizer", 0.15, OPTIMIZERS, inert_with("shares nothing", "own optimizer")),
    Axis("server rate", 0.2, RATES, inert_with("shares nothing")),
    Axis("buffered", 0.3, BUFFERED),
    Axis("memory", 0.25, MEMORY, inert_with("shares nothing", "to-zero")),
]
