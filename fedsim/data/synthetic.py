"""The dataset `synthetic`: each client has its own distribution, from which its examples are generated on demand."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from statistics import NormalDist
from typing import Annotated, Any, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge

from fedsim.core import Examples
from fedsim.core.rng import derive_rng_key, draw_random_bits, draw_uniforms
from fedsim.data.config import DatasetConfig
from fedsim.data.partitioned import Partitioned, assign_test_examples, build_partitioned_dataset
from fedsim.data.partitions.assignment import Ints

Floats = npt.NDArray[np.float64]

_MAX_IN_MEMORY_BYTES = 64 << 20
"""Synthetic data of up to this many bytes is generated once at the start, and larger data on demand. The values are the
same."""
_BLOCK_ROWS = 4096
"""The number of examples generated at a time, chosen to fit in the CPU cache."""

# The names of the two random streams of examples.
_TRAINING = "synthetic.example"
_TEST = "synthetic.test"

# Features are multiples of 2**-16 and model coefficients of 2**-12. Every logit is then an exact sum in float64 (unless
# alpha or beta exceeds 100), so a label depends neither on the order of summation nor on the other clients in a block.
_FEATURE_UNIT = 2.0**-16
_MODEL_UNIT = 2.0**-12


@dataclass(frozen=True, kw_only=True)
class Lognormal:
    """Log-normal client sizes, floor(exp(mean + sigma z)) + min with z ~ N(0, 1). A few clients have most examples."""

    law: Literal["lognormal"] = "lognormal"
    mean: float = 4.0
    """The mean of the logarithm of a client's number of examples."""
    sigma: Annotated[float, Ge(0)] = 2.0
    """The standard deviation of the logarithm of a client's number of examples."""
    min: Annotated[int, Ge(1)] = 50
    """The minimum number of examples per client, which is added to the log-normal draw."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the largest client could be too large for any machine."""
        if self.mean + 5 * self.sigma > 20:
            yield (
                "mean",
                (
                    "mean + 5 sigma must be at most 20, or a client could have over 5e8 examples; "
                    f"got {self.mean + 5 * self.sigma:g}"
                ),
            )


@dataclass(frozen=True, kw_only=True)
class Synthetic(DatasetConfig):
    """The Synthetic(alpha, beta) dataset of the FedProx paper. A million clients need little memory.

    Examples are generated on demand.

    Li et al., "Federated optimization in heterogeneous networks", MLSys 2020, section 5.1. Client k has the model
    y = argmax(softmax(W_k x + b_k)) with W_k (classes x dimension) and b_k (classes) of independent N(u_k, 1) entries,
    u_k ~ N(0, alpha). Its features are x ~ N(v_k, Sigma), where Sigma is diagonal with Sigma_jj = j**-1.2 (j from 1),
    the entries of v_k are N(B_k, 1), and B_k ~ N(0, beta). Here alpha and beta are standard deviations, as in the
    authors' generator. With `iid`, all clients share one W and b with N(0, 1) entries, and v_k = 0. Client sizes follow
    exp(N(4, 2**2)) + 50.

    Note that alpha changes no label: u_k adds the same number to every logit, which softmax ignores. The clients'
    models still differ by their N(0, 1) parts.

    N(0, 1) is sampled from 2**16 equally likely quantiles, so that the data is the same on every machine. The
    distribution function is within 2**-16 of the normal one.

    A client's examples depend only on (seed, client, position), and not on the number of clients.
    """

    dataset: Literal["synthetic"] = "synthetic"
    clients: Annotated[int, Ge(1)]
    """The number of clients."""
    alpha: Annotated[float, Ge(0)] = 1.0
    """How much the clients' labeling models differ: the standard deviation of the mean of a client's weights."""
    beta: Annotated[float, Ge(0)] = 1.0
    """How much the clients' features differ: the standard deviation of the center of a client's feature means."""
    iid: bool = False
    """Give every client the same distribution; alpha and beta then have no effect."""
    dimension: Annotated[int, Ge(1)] = 60
    """The number of features of an example."""
    classes: Annotated[int, Ge(2)] = 10
    """The number of classes."""
    examples: Annotated[int, Ge(1)] | Lognormal = Lognormal()
    """The number of training examples per client: a fixed number, or a distribution."""
    test_examples: Annotated[int, Ge(1)] = 2000
    """The number of test examples. They are drawn evenly from the distributions of as many clients as possible."""

    def load(self, seed: int, folder: str = ".") -> SyntheticData | Partitioned:
        """Return the synthetic dataset. A small one is held in memory, and a large one is generated on demand.

        The examples are the same in both cases.
        """
        counts = _draw_client_sizes(self, seed)
        owners = _place_test_examples(self)[0]
        data = SyntheticData(self, seed, counts, _generate_test_set(self, seed), test_owners=owners)
        counts.setflags(write=False)
        num_bytes = int(counts.sum()) * (4 * self.dimension + 8)
        return generate_all_examples(data) if num_bytes <= _MAX_IN_MEMORY_BYTES else data


@dataclass(frozen=True)
class SyntheticData:
    """Synthetic client data that generates examples on demand. It implements `fedsim.core.ClientData`.

    Only the client sizes and the test set are stored.

    Attributes
    ----------
    law : the options of the dataset `synthetic`.
    seed : the scenario's seed.
    num_examples : the number of training examples of each client.
    test : the global test set.
    test_owners : the client from whose distribution each test example was drawn, or None.
    stream : the random stream from which `rows` draws.

    Examples
    --------
    >>> data = SyntheticData(Synthetic(clients=2, dimension=5), seed=1, num_examples=np.array([3, 3]), test=None)
    >>> data.rows(np.array([1]), np.array([[0, 1, 2]])).x.shape
    (1, 3, 5)
    """

    law: Synthetic
    seed: int
    num_examples: Ints
    test: Examples | None
    test_owners: Ints | None = field(default=None, kw_only=True)
    stream: str = field(default=_TRAINING, kw_only=True)

    @property
    def num_clients(self) -> int:
        """The number of clients in the synthetic dataset."""
        return self.law.clients

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of one example's features, (dimension,)."""
        return (self.law.dimension,)

    @property
    def num_classes(self) -> int:
        """The number of classes in the synthetic dataset."""
        return self.law.classes

    @property
    def nbytes(self) -> int:
        """The memory that the synthetic dataset takes, in bytes. Only client sizes and the test set are stored."""
        test = 0 if self.test is None else self.test.x.nbytes + self.test.y.nbytes
        return self.num_examples.nbytes + test

    @cached_property
    def own_test(self) -> SyntheticData | None:
        """Each client's part of the global test set, as a dataset with the same clients."""
        if self.test_owners is None:
            return None
        counts = np.bincount(self.test_owners, minlength=self.num_clients)
        return replace(self, num_examples=counts, test=None, test_owners=None, stream=_TEST)

    def rows(self, clients: Ints, positions: Ints) -> Examples:
        """Generate a batch of training examples for each given client.

        `positions` has the shape (clients, batch), and holds indices into each client's own examples.
        """
        width = int(positions.max(initial=-1)) + 1
        if positions.shape[1] <= width:
            return _generate_examples(self.law, self.seed, clients, positions, self.stream)
        # With several epochs each row is requested several times; generate it only once.
        rows = _generate_examples(
            self.law, self.seed, clients, np.broadcast_to(np.arange(width), (len(clients), width)), self.stream
        )
        owner = np.arange(len(clients))[:, None]
        return Examples(rows.x[owner, positions], rows.y[owner, positions])

    def label_counts(self, clients: Ints | None = None) -> Ints:
        """Return the number of examples per client and label, for all clients or only for `clients`.

        This generates all examples of these clients, block by block.
        """
        ids = np.arange(self.num_clients) if clients is None else clients
        counts = np.zeros((len(ids), self.num_classes), np.int64)
        for indices, positions, mask in _iterate_example_blocks(self.num_examples[ids]):
            y = _generate_examples(self.law, self.seed, ids[indices], positions, self.stream).y
            flat = (np.arange(len(indices))[:, None] * self.num_classes + y)[mask]
            counts[indices] += np.bincount(flat, minlength=len(indices) * self.num_classes).reshape(len(indices), -1)
        return counts


def generate_all_examples(data: SyntheticData) -> Partitioned:
    """Generate all examples of a synthetic dataset, and return them as client data in memory."""
    counts = data.num_examples
    total = int(data.num_examples.sum())
    starts = np.cumsum(counts) - counts
    x = np.empty((total, data.law.dimension), np.float32)
    y = np.empty(total, np.int64)
    for indices, positions, mask in _iterate_example_blocks(counts):
        rows = _generate_examples(data.law, data.seed, indices, positions)
        index = (starts[indices][:, None] + positions)[mask]
        x[index] = rows.x[mask]
        y[index] = rows.y[mask]
    owners = np.repeat(np.arange(data.num_clients), counts)
    assert data.test is not None
    test = data.test.x, data.test.y
    loaded = build_partitioned_dataset(x, y, owners, data.num_clients, data.num_classes, test=test)
    return loaded if data.test_owners is None else assign_test_examples(loaded, data.test_owners)


def _draw_client_sizes(config: Synthetic, seed: int) -> Ints:
    """Draw each client's number of examples. A client's size depends only on the seed and its index."""
    if not isinstance(config.examples, Lognormal):
        return np.full(config.clients, config.examples, np.int64)
    z = _compute_normal_quantiles()[
        (draw_uniforms(derive_rng_key(seed, "synthetic.size"), np.arange(config.clients)) * 2**16).astype(np.int64)
    ]
    return np.floor(np.exp(config.examples.mean + config.examples.sigma * z)).astype(np.int64) + config.examples.min


def _place_test_examples(config: Synthetic) -> tuple[Ints, Ints]:
    """Return each test example's client and position. Evenly spaced clients contribute about equally many."""
    indices = np.arange(config.test_examples)
    drawn_from = min(config.clients, config.test_examples)
    return indices % drawn_from * config.clients // drawn_from, indices // drawn_from


def _generate_test_set(config: Synthetic, seed: int) -> Examples:
    clients, positions = _place_test_examples(config)
    rows = _generate_examples(config, seed, clients, positions[:, None], purpose=_TEST)
    x = rows.x[:, 0]
    y = rows.y[:, 0]
    x.setflags(write=False)
    y.setflags(write=False)
    return Examples(x, y)


def _generate_examples(
    config: Synthetic, seed: int, clients: Ints, positions: Ints, purpose: str = _TRAINING
) -> Examples:
    """Generate a batch of synthetic examples for each given client, in blocks that limit memory use.

    `positions` has the shape (clients, batch), and holds indices into each client's own examples.
    """
    x = np.empty((*positions.shape, config.dimension), np.float32)
    y = np.empty(positions.shape, np.int64)
    key = derive_rng_key(seed, purpose)
    step = max(1, _BLOCK_ROWS // max(1, positions.shape[1]))
    for start in range(0, len(clients), step):
        part = slice(start, start + step)
        means, models = _draw_client_means_and_classifiers(config, seed, clients[part])
        _generate_example_block_in_place(config, key, clients[part], positions[part], means, models, x[part], y[part])
    return Examples(x, y)


def _draw_client_means_and_classifiers(config: Synthetic, seed: int, clients: Ints) -> tuple[Floats, Floats]:
    """Draw each synthetic client's feature mean, and the linear classifier that generates its labels.

    The means have the shape (clients, dimension). The classifiers have the shape (clients, dimension + 1, classes),
    with the bias in the last row. The classifiers' weights are returned as fixed-point numbers.
    """
    # The weights are rounded to whole numbers. Multiply them by `_MODEL_UNIT` to get the real values.
    size = (config.dimension + 1) * config.classes
    if config.iid:
        models = np.rint(
            _draw_standard_normals(derive_rng_key(seed, "synthetic.model"), np.zeros(1, np.int64), size) / _MODEL_UNIT
        )
        return np.zeros((len(clients), config.dimension)), models.reshape(1, config.dimension + 1, config.classes)
    centers = _draw_standard_normals(
        derive_rng_key(seed, "synthetic.centers"), clients, 2
    )  # u_k / alpha and B_k / beta
    means = config.beta * centers[:, 1:] + _draw_standard_normals(
        derive_rng_key(seed, "synthetic.mean"), clients, config.dimension
    )
    models = np.rint(_draw_standard_normals(derive_rng_key(seed, "synthetic.model"), clients, size) / _MODEL_UNIT)
    models += np.rint(config.alpha * centers[:, :1] / _MODEL_UNIT)
    return means, models.reshape(len(clients), config.dimension + 1, config.classes)


def _generate_example_block_in_place(
    config: Synthetic,
    key: int,
    clients: Ints,
    positions: Ints,
    means: Floats,
    models: Floats,
    x: npt.NDArray[np.float32],
    y: Ints,
) -> None:
    """Generate the features and labels of a block of synthetic examples, and write them into `x` and `y`."""
    deviations = np.arange(1, config.dimension + 1) ** -0.6 / _FEATURE_UNIT  # the root of j**-1.2
    z = _draw_standard_normals(key, (clients[:, None], positions), config.dimension)
    z *= deviations
    z += (means / _FEATURE_UNIT)[:, None, :]
    np.rint(z, out=z)
    np.multiply(z, _FEATURE_UNIT, out=x, casting="same_kind")
    logits = z @ models[:, :-1]  # (C, B, classes)
    logits += models[:, -1:] / _FEATURE_UNIT  # b_k in the units of the product
    np.argmax(logits, axis=-1, out=y)


def _draw_standard_normals(key: int, at: Any, size: int) -> Floats:
    """Draw standard normal random numbers for each of the given indices, such as client indices.

    The numbers depend only on the seed and the index, so they can be generated again in any order.

    Parameters
    ----------
    key : the seed.
    at : an array of indices, or a tuple of such arrays that broadcast together.
    size : how many numbers to draw for each index.
    """
    coordinates = [np.asarray(c)[..., None] for c in (at if isinstance(at, tuple) else (at,))]
    words = draw_random_bits(key, *coordinates, np.arange(-(-size // 4)))
    quarters = np.ascontiguousarray(words).view(np.uint16)  # Each 64-bit word gives four draws.
    return _compute_normal_quantiles()[quarters[..., :size]]


@cache
def _compute_normal_quantiles() -> Floats:
    """Return 2**16 quantiles of the standard normal, rounded to float32 so that they are equal on every machine."""
    upper = [NormalDist().inv_cdf((k + 0.5) / 2**16) for k in range(2**15, 2**16)]
    half = np.array(upper, dtype=np.float32).astype(np.float64)
    return np.concatenate([-half[::-1], half])


def _iterate_example_blocks(counts: Ints) -> Iterator[tuple[Ints, Ints, npt.NDArray[np.bool_]]]:
    """Group the clients' synthetic examples into blocks that are generated together, smallest clients first.

    For each block, yield three arrays: the client indices, the example indices with shape (clients, examples), and a
    mask of that shape. Clients with fewer examples are padded, and the mask is False for the padding.
    """
    order = np.argsort(counts, kind="stable")
    start = 0
    while start < len(order):
        smallest = int(counts[order[start]])
        end = start + max(1, _BLOCK_ROWS // max(1, smallest))
        indices = order[start:end]
        width = int(counts[indices].max())
        for first in range(0, width, 16 * _BLOCK_ROWS):
            positions = np.arange(first, min(first + 16 * _BLOCK_ROWS, width))
            grid = np.broadcast_to(positions, (len(indices), len(positions)))
            yield indices, grid, grid < counts[indices][:, None]
        start = end
