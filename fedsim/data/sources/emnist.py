"""Where to download EMNIST (Cohen, Afshar, Tapson and van Schaik 2017): NIST."""

from __future__ import annotations

from fedsim.data.sources.downloads import DatasetFileDownload
from fedsim.data.sources.source import Source

_FILES = [
    f"emnist-{split}-{part}-{kind}-ubyte.gz"
    for split in ("balanced", "byclass", "bymerge", "digits", "letters", "mnist")
    for part in ("train", "test")
    for kind in ("images-idx3", "labels-idx1")
]

SOURCE = Source(
    name="emnist",
    description="handwritten digits and letters, 28 x 28, in six splits",
    license="see the publisher's terms",
    package_name="",
    megabytes=561.8,
    command=(),
    files={},
    downloads=(
        DatasetFileDownload(
            "gzip.zip",
            ("https://biometrics.nist.gov/cs_links/EMNIST/",),
            "sha256:fb9bb67e33772a9cc0b895e4ecf36d2cf35be8b709693c3564cea2a019fcda8e",
            {name: f"gzip/{name}" for name in _FILES},
        ),
    ),
)
