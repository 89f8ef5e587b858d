"""Which labels each client holds, in one form for classes, several labels and a regression."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from fedsim.core.contracts import EnvironmentInfo, Ids, Vector


@dataclass(frozen=True, eq=False)
class ClientLabels:
    """The labels of the clients' training examples.

    Attributes
    ----------
    kind : whether an example has one of the `classes`, any of several `labels`, or `numbers` as its target.
    names : (C,) the name of each class or label. For numbers, these are ranges that hold about a tenth of them each.
    counts : (N, C) how many of each client's examples have it. With many classes, this is a sparse array of SciPy.
    totals : (N,) each client's number of examples with a known target.
    means : (N,) for numbers, each client's mean target.
    """

    kind: Literal["classes", "labels", "numbers"]
    names: tuple[str, ...]
    counts: Any
    totals: Ids
    means: Vector | None = None

    @classmethod
    def of_classes(cls, counts: Any, names: tuple[str, ...] | None = None) -> ClientLabels | None:
        """Return the labels for `ClientData.label_counts`, or None if these have no columns."""
        if not counts.shape[1]:
            return None
        if names is None or len(names) != counts.shape[1]:
            names = tuple(map(str, range(counts.shape[1])))
        return cls("classes", names, counts, counts.sum(axis=1))

    @property
    def shares(self) -> Any:
        """(N, C) the share of each client's examples that have each label. It is sparse if `counts` is."""
        return self.counts / np.maximum(self.totals, 1)[:, None]

    def select(self, clients: Ids) -> ClientLabels:
        """Return the labels of some clients."""
        means = None if self.means is None else self.means[clients]
        return ClientLabels(self.kind, self.names, self.counts[clients], self.totals[clients], means)

    def describe(self, label: int) -> str:
        """Return how a sentence names a label, such as "sitting", "label 3" or "targets up to 0.5"."""
        name = self.names[label]
        if self.kind == "numbers":
            return f"targets {name}"
        return f"label {name}" if name.lstrip("-").replace(".", "").isdecimal() else name


@dataclass(frozen=True, kw_only=True)
class DataEnvironment(EnvironmentInfo):
    """The environment of a run whose data are loaded. `run_seed` stays when a nested process gets its own `seed`."""

    read_labels: Callable[[], ClientLabels | None] = field(compare=False, repr=False)
    run_seed: int
