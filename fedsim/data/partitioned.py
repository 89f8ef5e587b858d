"""Client data in memory: one array of all examples, and an index of the examples that belong to each client."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from fedsim.core import Examples, ScenarioError, TargetSpec
from fedsim.core.client_names import DataUsers
from fedsim.core.data import Inputs, TargetArray
from fedsim.core.model_input_fields import InputFields
from fedsim.core.rng import Mask
from fedsim.data.domains import ExampleDomains
from fedsim.data.feature_shift import FeatureShift, rotate
from fedsim.data.fingerprints import Fingerprints, fingerprint_arrays
from fedsim.data.label_scale import LabelScale
from fedsim.data.partitions.assignment import NO_CLIENT, Ints, group_examples_by_client, shuffle_examples_within_groups
from fedsim.data.partitions.config import PooledDataPartition
from fedsim.data.partitions.division import Division, Pool
from fedsim.data.partitions.indices import find_indices
from fedsim.data.time_split import TimeSplit

Features = npt.NDArray[np.float32] | npt.NDArray[np.uint8] | npt.NDArray[np.int64]


@dataclass(frozen=True)
class GivenArrays:
    """What the user's arrays were like before fedsim read them.

    Attributes
    ----------
    has_added_axis : whether examples with two axes were taken for images, and got an axis of one channel.
    has_narrow_integers : whether the features are unscaled integers that became floats, because they are not int64.
    lacks_divisor : whether they are bytes without `divide_by`, which only tokens may be.
    columns : the names of the features, if they came from a Hugging Face dataset.
    """

    has_test_set: bool = False
    has_added_axis: bool = False
    has_narrow_integers: bool = False
    lacks_divisor: bool = False
    columns: tuple[str, ...] = ()


@dataclass(frozen=True)
class Partitioned:
    """A dataset in memory that is partitioned among clients. It implements `fedsim.core.ClientData`.

    All examples are stored in one array, and an index says which of them belong to each client.

    Attributes
    ----------
    x : the features (examples, ...): float32, int64 for tokens, or uint8 for images, which are converted when read.
    y : the targets (examples, ...): labels or tokens from 0 as int64, or regression targets as float32.
    order : the indices of the training examples, sorted by client.
    offsets : (clients + 1,) client i has the examples `order[offsets[i] : offsets[i + 1]]`.
    num_classes : the number of classes, or 0 for regression.
    test : the global test set.
    divisor : the features are divided by this number when they are read.
    mean, std : (channels, 1, ...) float32 or None. After the division, each channel is standardized with these.
    values : the original value of each label, if the labels were text or were renumbered.
    own : the `order` and `offsets` of local test sets that were split off the clients' examples in `x`, or None.
    test_index : the `order` and `offsets` of each client's examples in `test`, or None if their owners are unknown.
    input_fields : the named arrays that a row of `x` consists of, if the inputs are a dict.
    has_masked_targets : whether some targets are -100, which the loss and the metrics ignore.
    ignores_padding : whether a crop pads the masks with -100.
    targets_stay_in_place : whether the targets are no masks or maps, whatever their shape.
    clean_y : the right labels, if `y` has label noise.
    shift : the rotation and the noise that are applied when a row of `x` is read.
    domains : the domain of each example, if there are several.
    names_of_clients : the name of each client, if the data give them any.
    data_users : all users of the data, if a split leaves some without a training example.
    time_split : how further examples are held out, if not at random.
    given_arrays : how the user's own arrays were read.
    fingerprints : the hashes by which a later run recognizes these examples.
    applied_encoding : the entries of preprocessing.json that a built-in table has already applied to `x` and `y`.
    label_scale : what returns scaled targets to their unit, for the metrics.
    text_edition : the edition from which a text was read, if it has several.
    ambiguities : (key under `data`, message) for each guess of the reader for which a new run is refused.

    Examples
    --------
    >>> x, y = np.zeros((3, 4), np.float32), np.array([0, 1, 1])
    >>> data = Partitioned(x, y, order=np.array([2, 0, 1]), offsets=np.array([0, 1, 3]), num_classes=2, test=None)
    >>> data.num_examples.tolist(), data.label_counts().tolist()
    ([1, 2], [[0, 1], [1, 1]])
    """

    x: Features
    y: TargetArray
    order: Ints
    offsets: Ints
    num_classes: int
    test: Examples | None
    divisor: float = 1.0
    mean: npt.NDArray[np.float32] | None = None
    std: npt.NDArray[np.float32] | None = None
    values: npt.NDArray[Any] | None = None
    own: tuple[Ints, Ints] | None = None
    test_index: tuple[Ints, Ints] | None = field(default=None, kw_only=True)
    input_fields: InputFields | None = field(default=None, kw_only=True)
    has_masked_targets: bool = field(default=False, kw_only=True)
    ignores_padding: bool = field(default=False, kw_only=True)
    targets_stay_in_place: bool = field(default=False, kw_only=True)
    clean_y: TargetArray | None = field(default=None, kw_only=True)
    shift: FeatureShift | None = field(default=None, kw_only=True)
    domains: ExampleDomains | None = field(default=None, kw_only=True)
    names_of_clients: tuple[str, ...] | None = field(default=None, kw_only=True, metadata={"unhashed": True})
    data_users: DataUsers | None = field(default=None, kw_only=True, metadata={"unhashed": True})
    time_split: TimeSplit | None = field(default=None, kw_only=True)
    given_arrays: GivenArrays | None = field(default=None, kw_only=True, metadata={"unhashed": True})
    fingerprints: Fingerprints | None = field(default=None, kw_only=True, compare=False, metadata={"unhashed": True})
    applied_encoding: dict[str, Any] | None = field(default=None, kw_only=True, metadata={"unhashed": True})
    label_scale: LabelScale | None = field(default=None, kw_only=True, metadata={"unhashed": True})
    text_edition: str = field(default="", kw_only=True, metadata={"unhashed": True})
    ambiguities: tuple[tuple[str, str], ...] = field(default=(), kw_only=True, metadata={"unhashed": True})

    def add_ambiguities(self, found: Iterable[tuple[str, str]]) -> Self:
        """Return a copy with further `ambiguities`."""
        return replace(self, ambiguities=(*self.ambiguities, *found))

    @property
    def num_clients(self) -> int:
        """The number of clients among which the dataset is partitioned."""
        return len(self.offsets) - 1

    @property
    def num_examples(self) -> Ints:
        """The number of training examples of each client, as an array with one entry per client."""
        return np.diff(self.offsets)

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of one example's features, with channels first for images."""
        return self.x.shape[1:]

    @property
    def input_dtype(self) -> npt.DTypeLike:
        """The dtype of the features in a training batch: int64 for tokens, and float32 otherwise."""
        return np.int64 if self.x.dtype == np.int64 else np.float32

    @property
    def target_shape(self) -> tuple[int, ...]:
        """The shape of one example's target. It is () for a single label or number."""
        return self.y.shape[1:]

    @property
    def nbytes(self) -> int:
        """The memory that the dataset's arrays take, in bytes."""
        arrays: list[npt.NDArray[Any]] = [self.x, self.y, self.order, self.offsets]
        arrays += [self.test.x, self.test.y] if self.test else []
        arrays += self.own or ()
        arrays += self.test_index or ()
        return sum(array.nbytes for array in arrays)

    def rows(self, clients: Ints, positions: Ints) -> Examples:
        """Return a batch of training examples for each given client, as copies.

        `positions` has the shape (clients, batch), and holds indices into each client's own examples.
        A position beyond a client's last example gives that last example.
        """
        return self.select_examples(self.find_example_indices(clients, positions))

    def find_example_indices(self, clients: Ints, positions: Ints) -> Ints:
        """Convert indices into each client's own examples to indices into the whole dataset (`x` and `y`).

        `positions` and the result have the shape (clients, batch).
        """
        starts = self.offsets[clients]
        ends = self.offsets[clients + 1]
        index: Ints = self.order[np.minimum(positions + starts[:, None], ends[:, None] - 1)]
        return index

    def select_examples(self, index: Ints) -> Examples:
        """Return copies of the examples at the given indices of the whole dataset, with normalized features."""
        x = _cast_and_scale_features(self.x[index], self.divisor)
        x = standardize_features(x, self.mean, self.std)
        if self.shift is not None:
            x = x if x.flags.c_contiguous else x.copy()
            self.shift.apply(x.reshape(-1, *self.input_shape), index.reshape(-1))
        return Examples(x, self.y[index])

    def restore_labels(self, index: Ints) -> Partitioned:
        """Return the data without label noise at these indices, for examples that no client trains on."""
        if self.clean_y is None:
            return self
        y = self.y.copy()
        y[index] = self.clean_y[index]
        y.setflags(write=False)
        return replace(self, y=y)

    def check_shift(self) -> None:
        """Raise ScenarioError if the partition rotates features or adds noise, and they are not of a kind for that."""
        if self.shift is not None:
            are_floats = self.input_dtype == np.float32 and self.input_fields is None
            self.shift.check_features(self.input_shape, are_floats=are_floats)

    @property
    def own_test(self) -> Partitioned | None:
        """The clients' local test sets, as a dataset with the same clients. It is None if they have none.

        They are the examples that were split off for this purpose, or else each client's part of the global test set.
        """
        if self.own is not None:
            return replace(self, order=self.own[0], offsets=self.own[1], own=None, test_index=None)
        if self.test is None or self.test_index is None:
            return None
        order, offsets = self.test_index
        # The test features are stored with their scaling applied.
        unscaled = replace(self, divisor=1.0, mean=None, std=None, clean_y=None, shift=None, domains=None)
        if self.label_scale is not None:
            unscaled = replace(unscaled, label_scale=replace(self.label_scale, rows=self.label_scale.test))
        return replace(unscaled, x=self.test.x, y=self.test.y, order=order, offsets=offsets, test_index=None)

    def label_counts(self, clients: Ints | None = None) -> Ints:
        """Return the number of examples per client and label, for all clients or only for `clients`.

        The shape is (clients, classes), or (clients, 0) if the targets are not single labels.
        """
        if TargetSpec.from_data(self).kind != "labels":
            return np.zeros((self.num_clients if clients is None else len(clients), 0), np.int64)
        count = self.num_clients if clients is None else len(clients)
        owners, labels = self.list_labels(clients)
        # Encode (client, label) as one number, for a single bincount.
        cells = owners * self.num_classes + labels
        return np.bincount(cells, minlength=count * self.num_classes).reshape(count, self.num_classes)

    def list_labels(self, clients: Ints | None = None) -> tuple[Ints, Ints]:
        """Return each labeled example of all clients or of `clients`, as its client's position and its label."""
        sizes = self.num_examples if clients is None else self.num_examples[clients]
        owners = np.repeat(np.arange(len(sizes)), sizes)
        rows = self.order
        if clients is not None:
            shifts = self.offsets[:-1][clients] - (sizes.cumsum() - sizes)
            rows = rows[np.arange(len(owners)) + shifts[owners]]
        labels = self.y[rows]
        is_known = labels >= 0
        return owners[is_known], labels[is_known].astype(np.int64, copy=False)


def build_partitioned_dataset(
    x: Features,
    y: TargetArray,
    owners: Ints,
    clients: int,
    classes: int,
    *,
    train: Ints | None = None,
    test: tuple[Features, TargetArray] | None = None,
    divisor: float = 1.0,
) -> Partitioned:
    """Build a read-only federated dataset from examples and their assignment to clients.

    Parameters
    ----------
    owners : the client index of each training example.
    train : the indices of the training examples (default: all).
    test : the test features and targets. By default, the examples that no client gets form the test set.
    """
    order, offsets = group_examples_by_client(owners, clients)
    if train is not None:
        order = train[order]
    if test is None:
        test = _select_held_out_examples(x, y, order)
    # Use views, so that the caller's arrays stay writable.
    views: list[Any] = [
        array.view() for array in (x, y, order, offsets, _cast_and_scale_features(test[0], divisor), test[1])
    ]
    for array in views:
        array.setflags(write=False)
    x, y, order, offsets, *examples = views
    fingerprints = fingerprint_arrays(x, test[0])
    return Partitioned(x, y, order, offsets, classes, Examples(*examples), divisor, fingerprints=fingerprints)


def partition_examples(
    x: Features,
    y: TargetArray,
    partition: PooledDataPartition,
    clients: int,
    classes: int,
    *,
    seed: int,
    train: Ints | None = None,
    test: tuple[Features, TargetArray] | None = None,
    divisor: float = 1.0,
    domains: ExampleDomains | None = None,
    kept: Mask | None = None,
    kept_test: Mask | None = None,
) -> Partitioned:
    """Divide the training examples among the clients with a partition, such as IID or Dirichlet.

    Parameters
    ----------
    train : the indices of the training examples (default: all).
    test : the test features and targets. By default, the examples that are not in `train` form the test set.
    domains : the domains of all examples, for the partition `domains`.
    kept, kept_test : which of the saved examples these are, if some were dropped. A split file counts them all.
    """
    if kept is None:
        kept = np.ones(len(y), bool)
    fixed = find_indices(partition)
    roles = None
    if fixed is not None and domains is None:
        if test is not None and kept_test is None:
            kept_test = np.ones(len(test[1]), bool)
        roles = fixed.assign_roles(kept, kept_test, clients)
        if roles.test is not None:
            train = np.flatnonzero(roles.listed)
            test = (x[roles.test], y[roles.test])
    rows = np.arange(len(y)) if train is None else train
    labels: Any = y if train is None else y[train]
    pool = Pool(labels, classes) if domains is None else Pool(labels, classes, domains.rows[rows], domains.names)
    division = partition.divide(replace(pool, rows=np.flatnonzero(kept)[rows], num_rows=len(kept)), clients, seed)
    owners = division.owners
    # Select the test set here, because training examples without a client must not become test examples.
    if test is None:
        test = _select_held_out_examples(x, y, rows)
    shift = _build_shift(division, rows, len(y), len(test[1]), seed)
    if shift is not None and shift.turns is not None and shift.test_turns is not None:
        domains = domains or ExampleDomains.from_turns(shift.turns, shift.test_turns)
        # Lazy features are only row numbers here, and are turned when they are read.
        if x.ndim >= 4:
            shift.check_features(x.shape[1:], are_floats=True)
            test = test[0].copy(), test[1]
            rotate(test[0], shift.test_turns)
    clean_y = None if division.noisy_labels is None else _replace_rows(y, rows, division.labels)
    if division.training_labels is not labels:
        y = _replace_rows(y, rows, division.training_labels)
    if shift is not None:
        y, y_test = shift.rotate_targets(y, test[1], x.shape[1:])
        test = test[0], y_test
    used = owners != NO_CLIENT
    if not used.all():
        train = rows[used]
        owners = owners[used]
    data = build_partitioned_dataset(x, y, owners, clients, classes, train=train, test=test, divisor=divisor)
    names = None if fixed is None else fixed.list_client_names()
    data = replace(data, clean_y=clean_y, shift=shift, domains=domains, names_of_clients=names)
    if roles is not None and roles.own_test.any():
        return split_client_test_sets(data, ~roles.own_test[data.order])
    return data if roles is None or roles.test_owners is None else assign_test_examples(data, roles.test_owners)


def _replace_rows(array: npt.NDArray[Any], rows: Ints, values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    changed = array.copy()
    changed[rows] = values
    return changed


def _build_shift(division: Division, rows: Ints, num_rows: int, num_test: int, seed: int) -> FeatureShift | None:
    turns = None
    test_turns = None
    noise_sd = None
    if division.turns is not None:
        turns = _replace_rows(np.zeros(num_rows, np.int64), rows, division.turns)
        test_turns = np.resize(division.test_turns, num_test)
    if division.noise_sd is not None:
        noise_sd = _replace_rows(np.zeros(num_rows), rows, division.noise_sd)
    return None if turns is None and noise_sd is None else FeatureShift(turns, test_turns, noise_sd, seed)


def assign_test_examples(data: Partitioned, owners: Ints) -> Partitioned:
    """Record the client of each example of the global test set. `NO_CLIENT` marks an example that belongs to none."""
    owned = np.flatnonzero(owners != NO_CLIENT)
    if not len(owned):
        return data
    order, offsets = group_examples_by_client(owners[owned], data.num_clients)
    index = owned[order], offsets
    for array in index:
        array.setflags(write=False)
    return replace(data, test_index=index)


def find_clients_by_id(ids: npt.ArrayLike, client_ids: npt.ArrayLike) -> Ints:
    """Return the position of each of `ids` in `client_ids`, or `NO_CLIENT` if it is not there.

    >>> find_clients_by_id(["b", "z", "a"], ["a", "b"]).tolist()
    [1, -1, 0]
    """
    wanted = np.asarray(ids)
    known = np.asarray(client_ids)
    if wanted.dtype.kind in "US" or known.dtype.kind in "US":
        wanted = wanted.astype(str)
        known = known.astype(str)
    positions = {client_id: position for position, client_id in enumerate(known.tolist())}
    return np.array([positions.get(client_id, NO_CLIENT) for client_id in wanted.tolist()], np.int64)


def _select_held_out_examples(x: Features, y: TargetArray, rows: Ints) -> tuple[Features, TargetArray]:
    held_out = np.ones(len(y), bool)
    held_out[rows] = False
    return x[held_out], y[held_out]


def hold_out_stratified_test_set(labels: Ints, fraction: float, seed: int) -> Ints:
    """Hold out a random test set stratified by label, and return the training indices in ascending order.

    Of n examples, exactly floor(n * fraction) are held out. For each label, the number of held-out examples differs
    from that label's proportional share by at most one.
    """
    order = shuffle_examples_within_groups(labels, seed, "data.hold_out")
    # Hold out an example wherever index * fraction passes an integer, which spreads them evenly over the sorted labels.
    # The 1e-9 is needed because 0.29 * 100 is 28.999999999999996.
    steps = np.floor(np.arange(len(labels) + 1) * fraction + 1e-9)
    is_train = np.diff(steps) == 0
    if is_train.all():
        raise ScenarioError(
            f"data.test_fraction: {fraction} of {len(labels)} examples rounds down to an empty test set; give a "
            "larger fraction"
        )
    return np.sort(order[is_train])


def hold_out_client_test_sets(data: Partitioned, fraction: float | None, seed: int) -> Partitioned:
    """Hold out a `fraction` of each client's examples, rounded down, as that client's local test set.

    If `fraction` is None, no examples are held out.

    Raises
    ------
    ScenarioError : no client has enough examples to hold out one.
    """
    if fraction is None:
        return data
    if data.own is not None:
        raise ScenarioError("data.test_per_client: the split file lists the clients' test examples; remove this key")
    owners = np.repeat(np.arange(data.num_clients), data.num_examples)
    if data.time_split is not None:
        masks = data.time_split.hold_out(data.order, owners, fraction, "data.test_per_client")
        return split_client_test_sets(data, *masks)
    is_train = np.zeros(len(owners), bool)
    is_train[select_train_indices_per_client(owners, fraction, seed, "test_per_client")] = True
    return split_client_test_sets(data, is_train)


def split_client_test_sets(
    data: Partitioned, is_train: npt.NDArray[np.bool_], held_out: npt.NDArray[np.bool_] | None = None
) -> Partitioned:
    """Split each client's examples into a training set and a local test set.

    Parameters
    ----------
    is_train : a boolean mask of the training examples. It lists client 0's examples first, then client 1's, and so on.
    held_out : a mask of the test examples, in the same order. By default, these are all the remaining examples.
    """
    owners = np.repeat(np.arange(data.num_clients), data.num_examples)

    def build_index(chosen: npt.NDArray[np.bool_]) -> tuple[Ints, Ints]:
        counts = np.bincount(owners[chosen], minlength=data.num_clients)
        # The masks are in the same order as the example indices in `data.order`.
        arrays = data.order[chosen], np.concatenate([[0], np.cumsum(counts)])
        for array in arrays:
            array.setflags(write=False)
        return arrays

    order, offsets = build_index(is_train)
    own = build_index(~is_train if held_out is None else held_out)
    return replace(data.restore_labels(own[0]), order=order, offsets=offsets, own=own)


def select_train_indices_per_client(owners: Ints, fraction: float, seed: int, key: str = "test_fraction") -> Ints:
    """Hold out a `fraction` of each client's examples for testing, rounded down.

    Return the sorted indices of the remaining training examples.
    """
    # `test_fraction` keeps its original random stream, so that stored runs keep their split.
    purpose = "data.hold_out" if key == "test_fraction" else f"data.{key}"
    order = shuffle_examples_within_groups(owners, seed, purpose)
    counts = np.bincount(owners)
    rank = np.arange(len(owners)) - np.repeat(np.cumsum(counts) - counts, counts)
    is_train = rank >= np.repeat(np.floor(counts * fraction + 1e-9), counts)
    if is_train.all():
        raise ScenarioError(
            f"data.{key}: {fraction} of each client's examples (at most {counts.max()}) rounds down to an empty test "
            f"set; give a larger fraction{', or x_test and y_test' if key == 'test_fraction' else ''}"
        )
    return np.sort(order[is_train])


def standardize_features(
    x: Inputs, mean: npt.NDArray[np.float32] | None, std: npt.NDArray[np.float32] | None
) -> Inputs:
    """Return (x - mean) / std in float32, or x itself if `mean` or `std` is None."""
    return x if mean is None or std is None else (x - mean) / std


def _cast_and_scale_features(x: Features, divisor: float) -> Inputs:
    if x.dtype == np.int64:  # tokens
        return x.astype(np.int64, copy=False)
    if divisor == 1.0:
        return x.astype(np.float32, copy=False)
    # Divide in float32, as a GPU does, so that the results are bitwise identical.
    return np.divide(x, np.float32(divisor), dtype=np.float32)
