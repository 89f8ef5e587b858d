"""Tell whether a partition that was written for one dataset can split another."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import numpy as np

from fedsim.core import FedsimError
from fedsim.core.config.input_files import resolve_path
from fedsim.data.images.image_folder import ImageFolder
from fedsim.data.npz import Npz
from fedsim.data.reading.npz_headers import FILE_READ_ERRORS, read_array_headers
from fedsim.data.reading.targets import convert_targets_to_classes_or_floats
from fedsim.data.traits import DataConfig
from fedsim.scenario.path_variables import expand_path


def lacks_labels_for_partition(data: DataConfig, folder: str) -> bool:
    """Return whether the partition goes by class labels, while the files hold real numbers, sequences or masks."""
    if not isinstance(data, Npz | ImageFolder) or not getattr(data.partition, "needs_class_labels", False):
        return False
    path = expand_path(data.path, folder)[0]
    # Validation reports a missing or damaged file.
    with suppress(FedsimError, KeyError, TypeError, *FILE_READ_ERRORS):
        if isinstance(data, ImageFolder):
            return replace(data, path=path).has_masks(folder)
        file = resolve_path(path, folder)
        header = read_array_headers(file)["y"]
        if np.prod(header.shape[1:]) > 1:
            return True
        if header.dtype.kind == "f":
            with np.load(file) as arrays:
                return not convert_targets_to_classes_or_floats(path, arrays["y"], None).has_single_labels
    return False
