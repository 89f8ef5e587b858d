"""Where to download CIFAR-100 (Krizhevsky 2009): the University of Toronto."""

from __future__ import annotations

from fedsim.data.sources.cifar10 import TORONTO
from fedsim.data.sources.downloads import DatasetFileDownload
from fedsim.data.sources.source import Source

SOURCE = Source(
    name="cifar100",
    description="color images, 32 x 32, 100 classes, 50,000 to train and 10,000 to test",
    license="see the publisher's terms",
    package_name="",
    megabytes=168.5,
    command=(),
    files={},
    downloads=(
        DatasetFileDownload(
            "cifar-100-binary.tar.gz",
            TORONTO,
            "sha256:58a81ae192c23a4be8b1804d68e518ed807d710a4eb253b1f2a199162a40d8ec",
            {name: f"cifar-100-binary/{name}" for name in ("train.bin", "test.bin")},
        ),
    ),
    alternatives=(
        DatasetFileDownload(
            "cifar-100-python.tar.gz",
            TORONTO,
            "md5:eb9058c3a382ffc7106e4002c42a8d85",
            {name: f"cifar-100-python/{name}" for name in ("train", "test")},
        ),
    ),
)
