"""A few images of CIFAR-10, as in the experiments of FedIns."""

import numpy as np

from fedsim.data import get_catalog


def load(per_class: int = 10, test_images: int = 500, path: str | None = None):
    """Return `per_class` random training images of each class, and some test images, with values from 0 to 1."""
    *files, (x_test, y_test) = get_catalog()["cifar10"](clients=1, path=path).read_arrays(".")
    x, y = map(np.concatenate, zip(*files, strict=True))
    x, y = sort_images(x, y)
    x_test, y_test = sort_images(x_test, y_test)
    generator = np.random.default_rng(0)
    train = np.concatenate([generator.permutation(np.flatnonzero(y == label))[:per_class] for label in range(10)])
    test = generator.permutation(len(y_test))[:test_images]
    return x[train] / np.float32(255), y[train], x_test[test] / np.float32(255), y_test[test]


def sort_images(x: np.ndarray, y: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Sort by content, so that copies of the dataset in any order give the same images."""
    order = sorted(range(len(y)), key=lambda index: (x[index].tobytes(), y[index]))
    return x[order], y[order]
