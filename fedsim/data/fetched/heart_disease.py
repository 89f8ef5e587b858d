"""The dataset `heart-disease`: the patients of four hospitals, prepared as in FLamby."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError
from fedsim.data.config import DownloadedDataset
from fedsim.data.partitioned import Partitioned, assign_test_examples, build_partitioned_dataset
from fedsim.data.partitions.assignment import Ints

_NUMERIC_COLUMNS = [0, 1, 3, 4, 5, 7, 8, 9]
_CHEST_PAIN = 2
_RESTING_ECG = 6
_DIAGNOSIS = 13
_HOSPITALS = ("Cleveland", "Hungary", "Switzerland", "Long Beach")
_TRAIN_SHARE = 0.66
_SPLIT_SEED = 43


@dataclass(frozen=True, kw_only=True)
class HeartDisease(DownloadedDataset):
    """Whether a patient has a heart disease, from 13 features. Download it with `fedsim data get heart-disease`.

    Janosi, Steinbrunn, Pfisterer and Detrano, UCI 1988, as Fed-Heart-Disease of FLamby (Ogier du Terrail et al. 2022).
    The clients are Cleveland, Hungary, Switzerland and Long Beach, with 199, 172, 30 and 85 training rows. The columns
    slope, ca and thal are dropped, and then the incomplete rows. Each hospital has FLamby's test set for every seed,
    and standardizes the features with its own training rows.
    """

    dataset: Literal["heart-disease"] = "heart-disease"
    clients: Literal[4] = 4
    """The number of hospitals."""

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the hospitals' files, for the scenario hash."""
        source = self._require_download()
        return {"dataset": {download.name: source.folder / download.name for download in source.downloads}}

    def load(self, seed: int, folder: str = ".") -> Partitioned:
        """Read the four hospitals."""
        hospitals = [_read_hospital(path) for path in self.inputs(folder)["dataset"].values()]
        x, y, is_train = (np.concatenate(arrays) for arrays in zip(*hospitals, strict=True))
        owners = np.repeat(np.arange(self.clients), [len(labels) for _, labels, _ in hospitals])
        mean = np.array([rows[train].mean(axis=0) for rows, _, train in hospitals])
        std = np.array([rows[train].std(axis=0, ddof=1) + 1e-9 for rows, _, train in hospitals])
        x = ((x - mean[owners]) / std[owners]).astype(np.float32)
        data = build_partitioned_dataset(x, y, owners[is_train], self.clients, 2, train=np.flatnonzero(is_train))
        data = replace(data, applied_encoding={"mean": mean.tolist(), "std": std.tolist()})
        return replace(assign_test_examples(data, owners[~is_train]), names_of_clients=_HOSPITALS)


def _read_hospital(path: Path) -> tuple[npt.NDArray[np.float64], Ints, npt.NDArray[np.bool_]]:
    """Return the unscaled features, the labels and a mask of the training rows."""
    from sklearn.model_selection import train_test_split

    try:
        table = np.genfromtxt(path, delimiter=",", usecols=[*range(10), _DIAGNOSIS], ndmin=2)
        table = table[~np.isnan(table).any(axis=1)]
        y = (table[:, -1] > 0).astype(np.int64)
        # Switzerland has too few healthy patients to stratify.
        strata = y if np.bincount(y, minlength=2).min() > 2 else None
        train, _ = train_test_split(
            np.arange(len(y)), train_size=_TRAIN_SHARE, random_state=_SPLIT_SEED, stratify=strata
        )
    except (OSError, ValueError) as error:
        raise ScenarioError(f"data.dataset: {path} is damaged; run `fedsim data get heart-disease` again") from error
    x = np.hstack(
        [table[:, _NUMERIC_COLUMNS], table[:, [_CHEST_PAIN]] == [2, 3, 4], table[:, [_RESTING_ECG]] == [1, 2]]
    )
    return x, y, np.isin(np.arange(len(y)), train)
