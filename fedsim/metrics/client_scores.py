"""The results of evaluating models on each client's own data, and their conversion to arrays for the database."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask
from fedsim.metrics.tenths import TENTHS

MODEL_KINDS = ("client", "personal", "last_seen")
"""The models that a client can be evaluated with: the global model, its personal model, or the one it last trained."""
ON_TRAINING_EXAMPLES = "the training examples of each client"
"""The value of `judged.on` in the summary of a run whose clients have no test examples."""
SHARED_TEST_SET = "the whole test set"
"""The value of `judged.on` with `evaluate.shared_test`."""
PREFIX = "per_client."
"""The common prefix of the names under which per-client scores are stored."""
CLIENTS, PROBABILITY, ABSENCE = (f"{PREFIX}{name}" for name in ("id", "probability", "absence"))
TENTH = f"{PREFIX}tenth"

Vectors = dict[str, npt.NDArray[np.generic]]


@dataclass(frozen=True)
class ClientScores:
    """The values of one evaluation metric, such as accuracy, for each of M evaluated clients.

    Attributes
    ----------
    metric : the name of the evaluation metric.
    clients : (M,) the clients' ids.
    values : the metric's values (M,) for each kind of model. The kinds are `client` (the global model), `personal`
        (the client's personalized model) and `last_seen` (the model that the client last trained).
    included : for each kind of model, a mask (M,) of the clients that are included in its statistics.
    rounds_absent : (M,) the rounds since each client last took part. It is 0 for a participant, and NaN for a client
        that never took part.
    probabilities : (M,) the participation probabilities, or None if they are unknown or all equal.
    tenths : (M,) each client's tenth among all clients. None if all have a score, so that `probabilities` tell.
    """

    metric: str
    clients: Ids
    values: Mapping[str, Vector]
    included: Mapping[str, Mask]
    rounds_absent: Vector
    probabilities: Vector | None
    tenths: Ids | Vector | None = None

    def get_scores_of_included_clients(self, kind: str) -> Vector:
        """Return each client's evaluation score, with NaN for the clients that the summary statistics leave out.

        `kind` selects the evaluated model: `client` for the global model, `personal` for the client's personalized
        model, or `last_seen` for the model that the client last trained.
        """
        return np.where(self.included[kind], self.values[kind], np.nan)

    def to_named_arrays(self) -> Vectors:
        """Return the clients' evaluation scores as named arrays for the results database, in float32 to save space."""
        arrays = {f"{PREFIX}{kind}_{self.metric}": self.get_scores_of_included_clients(kind) for kind in self.values}
        arrays |= {ABSENCE: self.rounds_absent} | (
            {} if self.probabilities is None else {PROBABILITY: self.probabilities}
        )
        if self.tenths is not None:
            arrays[TENTH] = self.tenths.astype(np.float64)
        return {CLIENTS: self.clients, **{name: vector.astype(np.float32) for name, vector in arrays.items()}}

    @classmethod
    def from_named_arrays(cls, vectors: Mapping[str, npt.NDArray[np.generic]]) -> ClientScores | None:
        """Rebuild per-client scores from the arrays in the database. Return None if they are incomplete or invalid."""
        if not {CLIENTS, ABSENCE} <= vectors.keys() or len({array.shape for array in vectors.values()}) != 1:
            return None
        floats = {name: array.astype(np.float64).reshape(-1) for name, array in vectors.items()}
        prefix = f"{PREFIX}{MODEL_KINDS[0]}_"
        metric = next((name.removeprefix(prefix) for name in floats if name.startswith(prefix)), None)
        if metric is None:
            return None
        values = {kind: floats[name] for kind in MODEL_KINDS if (name := f"{PREFIX}{kind}_{metric}") in floats}
        counted = {kind: np.isfinite(array) for kind, array in values.items()}
        clients = vectors[CLIENTS].astype(np.int64).reshape(-1)
        return cls(metric, clients, values, counted, floats[ABSENCE], floats.get(PROBABILITY), floats.get(TENTH))


def number_tenths(probabilities: Vector, ranked: Ids) -> Ids:
    """Return each client's tenth among the `ranked` ones, from 1 for the rarest, and 0 for the others.

    >>> number_tenths(np.linspace(1, 0, 12), np.arange(1, 12)).tolist()
    [0, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 1]
    """
    tenths = np.zeros(len(probabilities), np.int64)
    for number, part in enumerate(np.array_split(np.argsort(probabilities[ranked], kind="stable"), TENTHS), 1):
        tenths[ranked[part]] = number
    return tenths


def average_scores_by_rounds_absent(values: Vector, absence: Vector) -> dict[range, float]:
    """Average a per-client score over clients that have been absent for a similar number of rounds.

    The bins are 0, 1, 2-3, 4-7, ... rounds since the client last took part. NaN is ignored.

    >>> average_scores_by_rounds_absent(np.array([0.9, 0.5, 0.7, 0.1]), np.array([0, 2, 3, np.nan]))
    {range(0, 1): 0.9, range(2, 4): 0.6}
    """
    known = np.isfinite(values) & np.isfinite(absence)
    digits = np.frexp(absence[known])[1]  # The number of binary digits.
    return {
        range((1 << count) // 2, 1 << count): float(values[known][digits == count].mean())
        for count in np.unique(digits[digits >= 0]).tolist()
    }
