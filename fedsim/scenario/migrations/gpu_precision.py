"""The precision of a stored run on a GPU."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.migrations.stored_run import StoredRun


def keep_gpu_precision(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Up to release 0.13, a deterministic run never used TF32, and any other used it for all products."""
    engine = scenario.get("engine") or {}
    if engine.get("device") in ("cuda", "auto") or engine.get("gpus_per_host"):
        engine.setdefault("tf32", not engine.get("deterministic", True))
