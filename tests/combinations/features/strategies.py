"""Aggregation rules, clusters, gossip and drift corrections."""

from tests.combinations.features import NUM_CLIENTS, PROBABILITIES, Axis, Feature, inert_with, plugin

PLAIN = "ace ca2fl fedar fedasync fedau fedavg fedawe fedbuff fedexp fednova fedpbc fedprox fedstale_async fedvarp"
PLAIN += " mifa mimic scaffold fedacg fedcm fedlc fedsam moon"
ADAPTIVE = "fedadagrad fedadam fedyogi"
ROBUST = {
    "median": {},
    "trimmed_mean": {"f": "oracle"},
    "krum": {"f": 0},
    "multi_krum": {"f": 1, "over": "stored"},
    "bulyan": {"f": 0, "over": "stored"},
    "geometric_median": {"smoothing": 1e-3},
    "centered_clipping": {"radius": 0.05},
    "norm_bounding": {"radius": 0.05},
    "fltrust": {"root_client": 0},
}
CLIPPED = {"client.clip_update": 0.1}
ASYNCHRONOUS = {"interval": [1, 2], "loss": 0.2, "delay": {"kind": "uniform", "high": 2}}


def strategy(name, *tags, keys=None, **options):
    return Feature({"strategy": {"name": name, **options}, **(keys or {})}, tags)


def correction(name, **options):
    return {"strategy.correction": {"name": name, **options}}


STRATEGIES = {
    **{name: strategy(name) for name in PLAIN.split()},
    **{name: strategy(name, "sensitive", "own optimizer") for name in ADAPTIVE.split()},
    "fedavgm": strategy("fedavgm", "own optimizer"),
    "fedavg_muon": strategy("fedavg_muon", "sensitive", "own optimizer"),
    "qfedavg": strategy("qfedavg", "uploads"),
    "fisher": strategy("fisher", "sensitive"),
    "fedavg-1/p": strategy("fedavg", normalise="inverse_probability", probabilities=PROBABILITIES),
    "fedavg-population": strategy("fedavg", normalise="population"),
    "feddyn": strategy("feddyn", alpha=0.1),
    "fedstale": strategy("fedstale", probabilities="estimated"),
    "fedstale_recent": strategy("fedstale_recent", max_age=2),
    "fedstale-auto": strategy("fedstale", beta="auto", probabilities=PROBABILITIES),
    "fedstale-per-client": strategy("fedstale", beta="per_client", probabilities=PROBABILITIES),
    "fedsteer": strategy("fedsteer", core_size=2, selection_rounds=2, probabilities=PROBABILITIES),
    "amplified_scaffold": strategy("amplified_scaffold", period=2, factor=1.5),
    "scaffnew": strategy("scaffnew", "one step", keys={"client.local_steps": 1}),
    "gossip": strategy("gossip", "peers", preset="plain", consensus_lr=1.0),
    "gossip-async": strategy("gossip", "peers", preset="corrected", asynchronous=ASYNCHRONOUS),
    "clustered": strategy("clustered", after=2, clusters=2),
    **{
        f"clustered-{inner}": strategy("clustered", after=2, clusters=2, inner={"name": inner})
        for inner in ("fedvarp", "scaffold", "fedawe")
    },
    "ifca": strategy("ifca", clusters=2),
    "ifca-mifa": strategy("ifca", clusters=2, inner={"name": "mifa"}),
    "prototypes": strategy(plugin("pipeline.py:Prototypes"), "uploads"),
    "trust": strategy(plugin("pipeline.py:Trust"), "by population", keys={"server.examples": 12}),
    "stock": strategy("stock", flower="FedMedian", keys={"engine.nodes": NUM_CLIENTS}),
    **{name: strategy(name, "robust", "sensitive", **options) for name, options in ROBUST.items()},
    "median-stored": strategy("median", "robust", "sensitive", over="stored", worker_momentum=0.5),
    "nnm-stored": strategy("trimmed_mean", "robust", "sensitive", over="stored", f=1, preaggregate=["nnm"]),
    "bucketing": strategy("geometric_median", "robust", preaggregate=["bucketing"], worker_momentum=0.5),
    "noise": strategy("fedavg", normalise="population", server_noise=0.5, keys=CLIPPED),
    "epsilon": strategy("fedavg", normalise="population", server_noise=1.0, dp_delta=1e-3, keys=CLIPPED),
    "focus": strategy("focus", server_lr=0.25),
    "clustered-members": strategy("clustered", after=2, clusters=2, cluster_start="members", cluster_by="state"),
}
CORRECTIONS = {
    "+scaffold": correction("scaffold"),
    "+feddyn": correction("feddyn", alpha=0.1),
    "+fedadmm": correction("fedadmm", rho=0.1),
    "+fedhyper": correction("fedhyper", form="both"),
    "+fedcm": correction("fedcm", alpha=0.5),
    "+mime": correction("mime-lite", beta=0.5),
    "+amplified": correction("amplified_scaffold", period=2, factor=1.5),
}
# It is the default of fedstale_async, and changes nothing if one update arrives at a time.
WEIGHTS = Feature({"strategy.weights": "examples"}, is_inert=inert_with("fedstale_async", "one at a time"))
AXES = [
    Axis("strategy", 1, STRATEGIES),
    Axis("correction", 0.2, CORRECTIONS, inert_with("shares nothing")),
    Axis("weights", 0.2, {"by-examples": WEIGHTS}, inert_with("shares nothing")),
]
