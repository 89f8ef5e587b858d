"""The base classes of the config classes that `data.dataset` selects."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

from annotated_types import Ge, Le

from fedsim.core import ScenarioError

if TYPE_CHECKING:
    from fedsim.data.sources import Source

SplitSeed = Annotated[int, Ge(0), Le(2**63 - 1)] | None


class DatasetConfig:
    """The base class of dataset configs. A subclass is a frozen dataclass with a method `load(seed, folder)`."""

    dataset: str
    clients: int | None

    @property
    def num_clients(self) -> int | None:
        """The number of clients, or None if it is known only after the data has been loaded."""
        return self.clients


class DownloadedDataset(DatasetConfig):
    """The base class of datasets that the user must first download with `fedsim data get`."""

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the dataset has not been downloaded."""
        from fedsim.data.sources import get_catalog

        source = get_catalog()[self.dataset]
        if not source.is_downloaded:
            yield "dataset", source.describe_missing_download()

    def _require_download(self) -> Source:
        """Return the dataset's entry in the download cache. Raise ScenarioError if it has not been downloaded."""
        from fedsim.data.sources import get_catalog

        source = get_catalog()[self.dataset]
        if not source.is_downloaded:
            raise ScenarioError(f"data.dataset: {source.describe_missing_download()}")
        return source
