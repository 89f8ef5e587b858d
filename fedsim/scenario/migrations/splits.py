"""Up to release 0.12, fedsim only warned about a leak of the test set. Today a key accepts it."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.migrations.stored_run import StoredRun


def keep_former_features(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Row IDs and the other columns of a one-hot label were features, unless `features` listed others."""
    data = scenario["data"]
    if ("features" not in data and data["dataset"] != "table") or data.get("text") or data.get("prompt"):
        return
    if columns := [feature["column"] for feature in stored.read_preprocessing().get("features") or ()]:
        data["features"] = columns


def keep_former_split(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Examples were drawn at random unless a key declared a series, and each client was tested on its latest rows."""
    data = scenario["data"]
    is_table = data["dataset"] == "table"
    is_series = is_table and any(map(data.get, ("time", "window", "recording")))
    if is_table and data.get("test_rows") == "pooled":
        is_series = bool(data.get("window"))
    can_choose = "split_by" in data or data["dataset"] in ("table", "npz")
    if can_choose and data.get("split_by") is None and not is_series:
        data["split_by"] = "random"
    if is_table and data.get("time") and data.get("test_rows") is None and data.get("test_after") is None:
        data["test_rows"] = "per_client"


def keep_scores_on_training_examples(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Clients without test examples were scored on their training examples, and a warm start drew its own split."""
    scores_clients = (scenario.get("evaluate") or {}).get("clients") is not None
    holds_out = scenario["data"].get("test_per_client") or scenario.get("validation")
    init = scenario["model"].get("init")
    if (scores_clients and not holds_out) or (isinstance(init, dict) and init.get("file")):
        scenario["evaluate"] = {**(scenario.get("evaluate") or {}), "on_training_examples": True}
