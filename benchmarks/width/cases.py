"""The models, the data and one scenario for each built-in, which are read from fedsim's catalogs."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from fedsim import compression, strategies
from fedsim.core import client_hooks, objective, personalization
from fedsim.participation import selectors
from fedsim.privacy import config as privacy
from fedsim.task import metrics

CLIENTS, EXAMPLES, TEST_EXAMPLES, CLASSES = 50, 100, 1_000, 10
WORK = {"local_steps": 5, "batch_size": 16, "lr": 0.05}
MANUAL = Path(__file__).parents[2] / "docs/how-to/local-training.md"


@dataclass(frozen=True)
class Network:
    """A model, the shape of its input, and the rounds of a turn."""

    title: str
    model: dict[str, Any]
    shape: tuple[int, ...]
    rounds: int


NETWORKS = {
    "small": Network("MLP 64-64-10", {"name": "mlp", "hidden": (64,)}, (64,), 5),
    "large": Network("MLP 784-200-10", {"name": "mlp", "hidden": (200,)}, (784,), 2),
    "lenet": Network("LeNet-5", {"name": "lenet"}, (1, 28, 28), 1),
    "deep": Network("MLP 256-128-64-10", {"name": "mlp", "hidden": (128, 64)}, (256,), 2),
}

OPTIONS: dict[str, dict[str, Any]] = {
    **{f"strategy:{name}": {"f": 1} for name in ("bulyan", "krum", "multi_krum", "trimmed_mean")},
    **{f"strategy:{name}": {"probabilities": "estimated"} for name in ("fedstale", "fedsteer")},
    "strategy:clustered": {"after": 1, "clusters": 2},
    "strategy:ifca": {"clusters": 2},
    "strategy:stock": {"flower": "FedAvg"},
    "personal:fedbn": {"private": ["*.bias"]},
    **{f"codec:{name}": {"k": 0.1} for name in ("randk", "topk")},
    **{f"privacy:{name}": {"clip": 1.0, "noise": 0.1} for name in ("central", "dp_sgd", "local")},
}
"""The options without which a built-in does not run."""
SECTIONS: dict[str, dict[str, Any]] = {
    "strategy:fedbuff": {"server": {"kind": "buffered", "buffer": 10, "concurrency": 10}},
    "strategy:fltrust": {"server": {"examples": 100}},
    # All 50 clients take one step, which makes as many steps as in the other cases.
    "strategy:scaffnew": {"client": WORK | {"local_steps": 1}, "participation": {"kind": "full"}},
    "selector:optimal": {"strategy": {"name": "fedavg", "normalise": "inverse_probability"}},
}
"""What else a built-in needs of the scenario."""
TARGETS = {
    **dict.fromkeys(("metric:auroc", "metric:average_precision", "metric:f1_binary"), "binary"),
    **dict.fromkeys(("metric:mae", "metric:mse", "metric:rmse", "metric:r2"), "number"),
    "metric:c_index": "survival",
}
"""The metrics that need other targets than one of ten classes."""
LOSSES = {"classes": "cross_entropy", "binary": "cross_entropy", "number": "mse", "survival": "cox"}


@dataclass(frozen=True)
class Case:
    """The sections in which a scenario differs from FedAvg's. A metric's cost is over a run with the default metric."""

    sections: dict[str, Any]
    targets: str = "classes"

    @property
    def baseline(self) -> Case:
        return Case({"task": {}} if "task" in self.sections else {}, self.targets)


def find_cases(folder: Path, cohort: int) -> dict[str, Case]:
    """Return the cases by names such as `objective:moon`."""
    cases = {}
    size = {"size": cohort}

    def add(kind: str, names: Iterable[str], place: Callable[[dict[str, Any]], dict[str, Any]], key: str) -> None:
        for name in sorted(names):
            label = f"{kind}:{name}"
            sections = place({key: name, **OPTIONS.get(label, {})}) | SECTIONS.get(label, {})
            cases[label] = Case(sections, TARGETS.get(label, "classes"))

    objectives, hooks = objective.get_catalog(), client_hooks.BUILT_IN()
    # The strategy of such a name is FedAvg with that objective or hook.
    add("strategy", strategies.get_catalog().keys() - {*objectives, *hooks}, lambda own: {"strategy": own}, "name")
    add("objective", objectives, lambda own: {"client": WORK | {"objective": own}}, "name")
    add("hook", hooks, lambda own: {"client": WORK | {"hooks": [own]}}, "name")
    for name in ("Moon", "Sam"):
        hook = {"name": f"{write_hooks(folder)}:{name}"}
        cases[f"manual:{name.lower()}"] = Case({"client": WORK | {"hooks": [hook]}})
    add("personal", personalization.get_catalog(), lambda own: {"personal": own}, "method")
    full = {"kind": "full"}
    add("selector", selectors.get_catalog(), lambda own: {"participation": full | {"select": own | size}}, "how")
    add("codec", compression.get_catalog(), lambda own: {"uplink": own}, "codec")
    add("privacy", privacy.get_catalog(), lambda own: {"privacy": own}, "kind")
    add("metric", metrics.get_catalog(), lambda own: {"task": {"metrics": [own]}}, "kind")
    return cases


def write_hooks(folder: Path) -> Path:
    """Save the manual's `hooks.py`."""
    found = re.search(r"`hooks\.py`:\s+```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    assert found is not None, f"{MANUAL} no longer shows hooks.py"
    path = folder / "hooks.py"
    path.write_text(found[1])
    return path


def write_data(folder: Path, shape: tuple[int, ...], targets: str) -> Path:
    """Write noisy copies of one pattern for each class, sorted by client, unless the file exists."""
    path = folder / f"{targets}-{np.prod(shape)}-{len(shape)}.npz"
    if path.exists():
        return path
    rng = np.random.default_rng(0)
    own = [rng.choice(CLASSES, EXAMPLES, p=shares) for shares in rng.dirichlet(np.full(CLASSES, 0.5), CLIENTS)]
    y = np.concatenate([*own, rng.integers(CLASSES, size=TEST_EXAMPLES)])
    x = 0.2 * rng.standard_normal((CLASSES, *shape), np.float32)[y] + 0.5 * rng.standard_normal((len(y), *shape), "f")
    if targets == "binary":
        y = y % 2
    elif targets == "number":
        y = (y / CLASSES).astype(np.float32)
    elif targets == "survival":
        y = np.stack([rng.random(len(y)) < 0.7, y + rng.random(len(y))], axis=1).astype(np.float32)
    count = CLIENTS * EXAMPLES
    np.savez(path, x=x[:count], y=y[:count], client=np.arange(count) // EXAMPLES, x_test=x[count:], y_test=y[count:])
    return path


def build_scenario(case: Case, network: Network, data: Path, cohorts: list[list[int]]) -> dict[str, Any]:
    scenario: dict[str, Any] = {
        "name": "width",
        "rounds": len(cohorts),
        "data": {"dataset": "npz", "path": str(data), "partition": {"kind": "natural"}},
        "model": network.model,
        "client": WORK,
        "participation": {"kind": "schedule", "cohorts": cohorts},
        "strategy": {"name": "fedavg"},
        "evaluate": {"every": 1 if "task" in case.sections else len(cohorts)},
        "engine": {"kind": "serial"},
    }
    scenario |= case.sections
    return scenario | {"task": scenario.get("task", {}) | {"loss": LOSSES[case.targets]}}
