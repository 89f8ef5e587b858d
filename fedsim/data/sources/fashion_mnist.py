"""Where to download Fashion-MNIST (Xiao, Rasul and Vollgraf 2017): Zalando's repository, or Debian.

Debian compresses the files again, so their checksums differ from the official ones.
"""

from __future__ import annotations

from fedsim.data.sources.downloads import DatasetFileDownload
from fedsim.data.sources.source import Source

_PACKAGE_FOLDER = "usr/share/datasets/fashion-mnist"
_MIRRORS = (
    "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion/",
    "https://storage.googleapis.com/tensorflow/tf-keras-datasets/",
)
_OFFICIAL_CHECKSUMS = {
    "t10k-images-idx3-ubyte.gz": "346e55b948d973a97e58d2351dde16a484bd415d4595297633bb08f03db6a073",
    "t10k-labels-idx1-ubyte.gz": "67da17c76eaffca5446c3361aaab5c3cd6d1c2608764d35dfb1850b086bf8dd5",
    "train-images-idx3-ubyte.gz": "3aede38d61863908ad78613f6a32ed271626dd12800ba2636569512369268a84",
    "train-labels-idx1-ubyte.gz": "a04f17134ac03560a47e3764e11b92fc97de4d1bfaf8ba1a3aa29af54cc90845",
}

SOURCE = Source(
    name="fashion-mnist",
    description="articles of clothing, 28 x 28, 60,000 to train and 10,000 to test",
    license="MIT (Zalando SE)",
    package_name="Debian dataset-fashion-mnist",
    megabytes=30.9,
    command=("apt-get", "download", "dataset-fashion-mnist"),
    files={
        "train-images-idx3-ubyte.gz": (
            f"{_PACKAGE_FOLDER}/train-images-idx3-ubyte.gz",
            "b0564c3eedabfbf835052cff8503ea422014ce006caf5b757f851416ee8300c7",
        ),
        "train-labels-idx1-ubyte.gz": (
            f"{_PACKAGE_FOLDER}/train-labels-idx1-ubyte.gz",
            "0ae29f65d86684f32d1b9c85147786c547b9c6aebcaf235f0400a0cce308b056",
        ),
        "t10k-images-idx3-ubyte.gz": (
            f"{_PACKAGE_FOLDER}/t10k-images-idx3-ubyte.gz",
            "cc1d090a38ace84dfa1aa66e3ada7c336ef481a96936906477e6dd344da56eaa",
        ),
        "t10k-labels-idx1-ubyte.gz": (
            f"{_PACKAGE_FOLDER}/t10k-labels-idx1-ubyte.gz",
            "8d3605d196f4be44669e46906da9733c8131fef761fdbfec72c424d5222f1a05",
        ),
    },
    downloads=[DatasetFileDownload(name, _MIRRORS, f"sha256:{sha256}") for name, sha256 in _OFFICIAL_CHECKSUMS.items()],
)
