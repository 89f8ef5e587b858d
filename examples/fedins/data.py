"""A few images of CIFAR-10, as in the experiments of FedIns."""

import numpy as np

from fedsim.data import get_catalog


def load(per_class: int = 10, test_images: int = 500, path: str | None = None):
    """Return `per_class` random training images of each class, and some test images, with values from 0 to 1."""
    *files, (x_test, y_test) = get_catalog()["cifar10"](clients=1, path=path).read_arrays(".")
    x, y = map(np.concatenate, zip(*files, strict=True))
    generator = np.random.default_rng(0)
    train = np.concatenate([generator.permutation(np.flatnonzero(y == label))[:per_class] for label in range(10)])
    test = generator.permutation(len(y_test))[:test_images]
    return x[train] / np.float32(255), y[train], x_test[test] / np.float32(255), y_test[test]
