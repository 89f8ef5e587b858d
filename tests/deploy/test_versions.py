"""The versions that pyproject.toml declares and deploy/constraints.txt pins."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
USER_EXTRAS = [name for name in EXTRAS if name not in ("test", "docs")]
RUNTIME = [
    Requirement(text) for text in (*PROJECT["dependencies"], *(text for name in USER_EXTRAS for text in EXTRAS[name]))
]
UV = [sys.executable, "-m", "uv", "--quiet"]

# The tests closest to the declared packages: kernels, commands, figures, statistics, the service, the store, trackers.
TESTS_FOR_THE_LOWEST_VERSIONS = [
    "tests/clients/test_plain_loop.py",
    "tests/clients/test_kernels.py",
    "tests/clients/test_step_hooks.py",
    "tests/clients/test_torch_optim.py",
    "tests/metrics/test_store.py",
    "tests/metrics/test_postgres.py",
    "tests/metrics/test_trackers.py",
    "tests/metrics/test_commands.py",
    "tests/metrics/test_figure.py",
    "tests/metrics/test_statistics.py",
    "tests/metrics/test_tensorboard.py",
    "tests/cli/test_main.py",
    "tests/service/test_api.py",
    "tests/service/test_prometheus.py",
    "tests/task/test_metrics.py",
]


def parse_versions(text: str) -> dict[str, str]:
    return {canonicalize_name(name): version for name, version in re.findall(r"^([\w.-]+)==(\S+)", text, re.MULTILINE)}


def run(*command: str | Path, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, cwd=ROOT, env=os.environ | (env or {}), capture_output=True, text=True)
    assert done.returncode == 0, f"{command}\n{done.stdout[-6000:]}\n{done.stderr[-3000:]}"
    return done.stdout


def lower_bound(requirement: Requirement) -> Version:
    (bound,) = (specifier.version for specifier in requirement.specifier if specifier.operator == ">=")
    return Version(bound)


@pytest.mark.parametrize("requirement", RUNTIME, ids=lambda requirement: requirement.name)
def test_a_dependency_has_a_lower_bound_and_a_pinned_version_that_it_allows(requirement: Requirement) -> None:
    pinned = parse_versions((ROOT / "deploy" / "constraints.txt").read_text())[canonicalize_name(requirement.name)]
    assert pinned in requirement.specifier
    assert lower_bound(requirement) <= Version(pinned)


@pytest.mark.parametrize(
    ("name", "version", "allowed"),
    [
        ("pydantic", "2.13.0", False),  # `fedsim serve` cannot be imported with these two
        ("prometheus-client", "0.22.1", False),
        ("wandb", "0.19.9", False),  # has no reinit="create_new"
        ("psutil", "5.9.8", False),  # touches every mount when it lists them
        ("flwr", "1.42.0", True),
        ("torch", "99.0", True),  # installing fedsim must not downgrade PyTorch
        ("ray", "2.55.1", True),
    ],
)
def test_versions_known_to_work_or_to_fail(name: str, version: str, allowed: bool) -> None:
    declared = [version in requirement.specifier for requirement in RUNTIME if requirement.name == name]
    assert declared
    assert all(declared) == allowed


@pytest.mark.full
def test_all_extras_resolve_with_the_constraints() -> None:
    resolved = run(*UV, "pip", "compile", "pyproject.toml", "--all-extras", "-c", "deploy/constraints.txt")
    assert "flwr-datasets" in parse_versions(resolved)


def quickstart_summary(python: str | Path, out: Path, env: dict[str, str] | None = None) -> dict:
    run(python, "-m", "fedsim", "run", "scenarios/quickstart.yaml", "--out", out, env=env)
    return json.loads((out / "summary.json").read_text())


@pytest.mark.full
def test_the_newest_flower_that_is_allowed_gives_the_same_result(tmp_path: Path) -> None:
    (flower,) = (requirement for requirement in RUNTIME if requirement.name == "flwr")
    run(*UV, "pip", "install", "--no-deps", "--target", tmp_path / "site", f"flwr{flower.specifier}")
    newest = quickstart_summary(sys.executable, tmp_path / "newest", {"PYTHONPATH": str(tmp_path / "site")})
    (installed,) = (tmp_path / "site").glob("flwr-*.dist-info")
    assert installed.name == f"flwr-{newest['versions']['flwr']}.dist-info"
    assert newest["params_sha256"] == quickstart_summary(sys.executable, tmp_path / "pinned")["params_sha256"]


@pytest.mark.full
@pytest.mark.timeout(3600)
def test_the_lowest_declared_versions_work(tmp_path: Path) -> None:
    folder = Path(os.environ.get("FEDSIM_TEST_LOWEST") or tmp_path / "lowest")  # set it to keep the environment
    run(sys.executable, ROOT / "deploy" / "lowest", folder)
    python = folder / "bin" / "python"

    installed = parse_versions(run(*UV, "pip", "list", "--format=freeze", f"--python={python}"))
    pinned = parse_versions((ROOT / "deploy" / "constraints.txt").read_text())
    installed.setdefault("s3fs", pinned["s3fs"])  # see SKIPPED_EXTRAS in deploy/lowest
    on_linux = [requirement for requirement in RUNTIME if requirement.marker is None]
    found = {one.name: Version(Version(installed[canonicalize_name(one.name)]).base_version) for one in on_linux}
    assert found == {one.name: lower_bound(one) for one in on_linux}

    run(python, "-c", "import fedsim.service.app, fedsim.service.api, flwr_datasets, optuna, ray")
    assert quickstart_summary(python, tmp_path / "quickstart")["final"]["test_accuracy"] > 0.96
    # Old releases warn about the newer packages that they depend on.
    quiet = "-q", "-W", "ignore", "--disable-warnings"  # The warnings would push a failure out of the message.
    run(python, "-m", "pytest", *quiet, "-n0", "-m", "not (full or ray)", *TESTS_FOR_THE_LOWEST_VERSIONS)


@pytest.fixture(scope="module")
def newest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The programs of an environment with the newest allowed versions. Set FEDSIM_TEST_NEWEST to keep it."""
    folder = Path(os.environ.get("FEDSIM_TEST_NEWEST") or tmp_path_factory.mktemp("newest")).absolute()
    run(ROOT / "deploy" / "newest", folder, env={"PYTHON": sys.executable})
    return folder / "bin"


@pytest.mark.full
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("tests", ["quick", "frozen releases"])
def test_the_newest_allowed_versions_work(tests: str, newest: Path) -> None:
    (quick,) = re.findall(r'^quick="(.*)"', (ROOT / "check").read_text(), re.MULTILINE)
    # This test declares no needs, so it hides the optional programs from the inner tests.
    selection = {
        "quick": ["-m", f"{quick} and not needs", "--skip-slow-files"],
        "frozen releases": ["-m", "not (full or needs)", "tests/compat"],
    }
    path = f"{newest}{os.pathsep}{os.environ['PATH']}"
    run(newest / "python", "-m", "pytest", "-q", "-rfE", "--brief", "-n2", *selection[tests], env={"PATH": path})
