"""Where to download CIFAR-10 (Krizhevsky 2009): the University of Toronto."""

from __future__ import annotations

from fedsim.data.sources.downloads import DatasetFileDownload
from fedsim.data.sources.source import Source

TORONTO = ("https://www.cs.toronto.edu/~kriz/",)
_BATCHES = (*(f"data_batch_{k}" for k in range(1, 6)), "test_batch")

SOURCE = Source(
    name="cifar10",
    description="color images, 32 x 32, 10 classes, 50,000 to train and 10,000 to test",
    license="see the publisher's terms",
    package_name="",
    megabytes=170.1,
    command=(),
    files={},
    downloads=(
        DatasetFileDownload(
            "cifar-10-binary.tar.gz",
            TORONTO,
            "sha256:c4a38c50a1bc5f3a1c5537f2155ab9d68f9f25eb1ed8d9ddda3db29a59bca1dd",
            {f"{name}.bin": f"cifar-10-batches-bin/{name}.bin" for name in _BATCHES},
        ),
    ),
    alternatives=(
        DatasetFileDownload(
            "cifar-10-python.tar.gz",
            TORONTO,
            "md5:c58f30108f718f92721af3b95e74349a",
            {name: f"cifar-10-batches-py/{name}" for name in _BATCHES},
        ),
    ),
)
