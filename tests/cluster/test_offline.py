"""Tests and benchmarks that start Ray's dashboard process keep it from sending requests."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from benchmarks.offline import offline_environment

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.parametrize("offline", [True, False])
def test_rays_statistics_module_sends_nothing_in_the_offline_environment(
    offline: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Run the dashboard's statistics module as under `ray start`, with the HTTP transport replaced by a recorder."""
    import requests
    from ray._common.usage import usage_lib
    from ray.dashboard.modules.usage_stats.usage_stats_head import UsageStatsHead

    methods: list[str] = []

    def record(_: Any, request: Any, **__: Any) -> None:
        methods.append(request.method)
        raise requests.ConnectionError

    monkeypatch.setattr(requests.adapters.HTTPAdapter, "send", record)
    monkeypatch.setattr(usage_lib, "is_ray_init_cluster", lambda _: False)
    monkeypatch.setattr(UsageStatsHead, "gcs_client", Mock())
    monkeypatch.delenv("RAY_USAGE_STATS_REPORT_URL", raising=False)
    only_disabled = {"HOME": str(tmp_path), "RAY_USAGE_STATS_ENABLED": "0"}
    for name, value in (offline_environment(tmp_path) if offline else only_disabled).items():
        monkeypatch.setenv(name, value)

    asyncio.run(UsageStatsHead(Mock(http_host="127.0.0.1", http_port=1)).run())

    assert set(methods) == (set() if offline else {"GET", "POST"})


def test_everything_that_starts_the_dashboard_process_uses_the_offline_environment() -> None:
    starts = re.compile(r'run_simulation\(|"ray", "start"')
    sources = {path: path.read_text() for top in ("tests", "benchmarks") for path in (ROOT / top).rglob("*.py")}
    starting = [path for path, text in sources.items() if starts.search(text)]
    assert ROOT / "benchmarks" / "contestants.py" in starting
    assert [path for path in starting if "offline_environment(" not in sources[path]] == []
