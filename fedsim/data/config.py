"""The base classes of the config classes that `data.dataset` selects."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.core import ScenarioError
from fedsim.data.sources import Source, catalogue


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

    def problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair if the dataset has not been downloaded."""
        source = catalogue()[self.dataset]
        if not source.is_here:
            yield "dataset", source.missing()

    def _require_download(self) -> Source:
        """Return the dataset's entry in the download cache. Raise ScenarioError if it has not been downloaded."""
        source = catalogue()[self.dataset]
        if not source.is_here:
            raise ScenarioError(f"data.dataset: {source.missing()}")
        return source
