"""The former defaults of `task.move_targets` and `data.masks`."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.migrations.stored_run import StoredRun


def keep_targets_in_place(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Up to release 0.4, augmentation moved the images, and never their masks or maps."""
    if stored.began_before("0.5") and scenario["client"].get("augment"):
        scenario["task"] = {**(scenario.get("task") or {}), "move_targets": False}


def keep_mask_folders_as_classes(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Up to release 0.5, folders called `images` and `masks` were two classes."""
    if stored.began_before("0.6") and scenario["data"]["dataset"] == "image_folder":
        scenario["data"]["masks"] = False
