"""Environment variables that keep Ray and Flower from contacting anything outside this machine.

`ray start` and Flower's simulation start Ray's dashboard process, also with `include_dashboard=False`. Even with usage
statistics turned off, that process does two things:

1. It queries the metadata addresses of three cloud providers, unless `~/ray_bootstrap_config.yaml` exists.
2. Under `ray start`, it reports to Ray's statistics server that statistics are turned off.

fedsim's own local Ray session does not start that process. Tests and benchmarks that start Ray in any other way use
`offline_environment`.
"""

from __future__ import annotations

from pathlib import Path


def offline_environment(home: Path) -> dict[str, str]:
    """Create the private home folder `home` and return the variables to add to the environment of Ray or Flower."""
    home.mkdir(parents=True, exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("{}\n")
    return {
        "HOME": str(home),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "",  # not a URL, so the report fails before a connection is opened
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
    }
