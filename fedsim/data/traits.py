"""What every `data:` section has, and what only some have. `fedsim.core.traits` explains the mechanism."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple, Protocol

from fedsim.core.traits import ABSENT, Absent, collect_traits

if TYPE_CHECKING:
    from fedsim.core import ClientData
    from fedsim.data.partitions.config import Partition
    from fedsim.data.reading.normalization import Normalization
    from fedsim.plugins.extension_point import PluginOption

    FileCheck = Callable[..., Iterable[tuple[str, str]]]


class DataConfig(Protocol):
    """A `data:` section. `DatasetConfig` does not serve as its type: it lacks `load`, and `Quadratic` is none."""

    @property
    def dataset(self) -> str: ...

    @property
    def clients(self) -> int | None: ...

    @property
    def num_clients(self) -> int | None: ...

    def load(self, seed: int, folder: str = ".") -> ClientData: ...


class DataTraits(NamedTuple):
    """The declarations and options of a `data:` section that matter outside its own module."""

    channels: int | None = None
    passed: tuple[PluginOption, ...] = ()
    """The options that a custom dataset receives as arguments."""
    find_image_problems_in: FileCheck | None = None
    find_scale_problems_in: FileCheck | None = None

    centers: tuple[tuple[float, ...], ...] | None = None
    client: str | None = None
    divide_by: float | None = None
    ids: str | tuple[str, ...] | None = None
    layout: str | Absent | None = ABSENT
    missing: str | None = None
    normalise: Normalization | str = None
    order: object = ABSENT
    partition: Partition | None = None
    path: str | None = None
    scale_label: bool = False
    split_by: str | None = None
    test_fraction: float | None = None
    test_path: str | None = None
    test_per_client: float | Absent | None = ABSENT


def read_data_traits(data: DataConfig) -> DataTraits:
    """Return the traits of a `data:` section, without reading any data."""
    return collect_traits(DataTraits, data)
