"""Image folders whose classes earlier releases found otherwise. `readings` has their former order."""

from __future__ import annotations

from collections import Counter
from typing import Any

from fedsim.scenario.migrations.stored_run import StoredRun


def keep_folders_as_classes(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Up to release 0.5, `images` and `masks` were two classes. Up to 0.3, so were `Cat` and `cat`."""
    data = scenario["data"]
    if data["dataset"] != "image_folder" or not stored.began_before("0.6"):
        return
    data["masks"] = False
    if stored.began_before("0.4"):
        roots = [*stored.find_inputs("data.path"), *stored.find_inputs("data.test_path")]
        names = {path.name for root in roots for pattern in ("*/", "*/*/") for path in root.glob(pattern)}
        spellings = Counter(map(str.casefold, names))
        data["rename_labels"] = {name: name for name in sorted(names) if spellings[name.casefold()] > 1} or None
