"""Where to download Heart Disease (Janosi, Steinbrunn, Pfisterer and Detrano 1988): UCI. The checksums are FLamby's."""

from __future__ import annotations

from fedsim.data.sources.downloads import DatasetFileDownload
from fedsim.data.sources.source import Source

_UCI = ("https://archive.ics.uci.edu/ml/machine-learning-databases/heart-disease/",)

SOURCE = Source(
    name="heart-disease",
    description="patients of four hospitals, 13 features, 486 to train and 254 to test",
    license="CC BY 4.0",
    package_name="",
    megabytes=0.04,
    command=(),
    files={},
    downloads=(
        DatasetFileDownload("processed.cleveland.data", _UCI, "md5:2d91a8ff69cfd9616aa47b59d6f843db"),
        DatasetFileDownload("processed.hungarian.data", _UCI, "md5:22e96bee155b5973568101c93b3705f6"),
        DatasetFileDownload("processed.switzerland.data", _UCI, "md5:9a87f7577310b3917730d06ba9349e20"),
        DatasetFileDownload("processed.va.data", _UCI, "md5:4249d03ca7711e84f4444768c9426170"),
    ),
)
