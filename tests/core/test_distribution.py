"""The source distribution is complete, and a wheel built from it works."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
BUILD = "import sys; from setuptools import build_meta; print(getattr(build_meta, sys.argv[1])(sys.argv[2]))"
FOLLOW_GUIDE = """
import sys, fedsim
from fedsim.cli import main
print(fedsim.__file__)
shorter = {"run": "--set rounds=2", "compare": "--set rounds=2 --set tune.budget=1 --seeds 1 --parallel 1"}
for _, name, *words in map(str.split, sys.argv[1:]):
    assert main([name, *words, *shorter.get(name, "").split()]) == 0, name
"""
SHOW_CARD = """
from fedsim.cli import main
from fedsim.study.cards.reproduce import find_paper_reproduction_card
records = find_paper_reproduction_card("hu2024-walk").parent / "results/hu2024-walk.jsonl.xz"
assert main(["reproduce", "hu2024-walk", "--record", str(records)]) == 0
"""
LEFT_OUT = ("docs/cards/", "tests/compat/releases/")
EXPECTED_FILES = (
    "CHANGELOG.md",
    "LICENSE",
    "docs/index.md",
    "docs/quickstart.md",
    "scenarios/quickstart.yaml",
    "scenarios/cards/rodio2024-mnist.yaml",
    "tests/core/test_distribution.py",
    "benchmarks/bits.py",
)


def build(kind: str, source: Path, destination: Path) -> Path:
    """Build as an installer does, in the folder of the source, but without fetching anything."""
    command = [sys.executable, "-c", BUILD, kind, str(destination)]
    done = subprocess.run(command, cwd=source, capture_output=True, text=True, timeout=500, check=False)
    assert done.returncode == 0, done.stderr
    return destination / done.stdout.splitlines()[-1]


def list_package_files() -> set[str]:
    """Return the path that each tracked file of a package has in a wheel."""
    folders = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"]
    paths = set()
    for package, folder in folders.items():
        listed = subprocess.run(["git", "ls-files"], cwd=ROOT / folder, capture_output=True, text=True, check=True)
        names = (name for name in listed.stdout.splitlines() if (ROOT / folder / name).is_file())
        paths |= {str(Path(*package.split("."), name)) for name in names}
    return {path for path in paths if not path.endswith(".md")}


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source distribution of this checkout, unpacked."""
    destination = tmp_path_factory.mktemp("distribution")
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True)
    for name in filter(None, listed.stdout.split("\0")):
        if (ROOT / name).exists():
            (destination / "checkout" / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, destination / "checkout" / name, follow_symlinks=False)
    git = ["git", "-C", destination / "checkout", "-c", "user.name=test", "-c", "user.email=test@example.org"]
    subprocess.run([*git, "init", "-q"], check=True)
    subprocess.run([*git, "commit", "-q", "--allow-empty", "--no-gpg-sign", "-m", "Start"], check=True)
    archive = build("build_sdist", destination / "checkout", destination)
    subprocess.run(["tar", "-xzf", archive], cwd=destination, check=True)
    return destination / archive.name.removesuffix(".tar.gz")


def test_the_source_distribution_has_scenarios_docs_tests_and_the_changelog(source: Path) -> None:
    assert not [name for name in EXPECTED_FILES if not (source / name).is_file()]
    for folder in ("docs", "scenarios", "tests", "benchmarks", "examples"):
        here = {path.relative_to(source) for path in (source / folder).rglob("*") if path.is_file()}
        tracked = subprocess.run(["git", "ls-files", folder], cwd=ROOT, capture_output=True, text=True, check=True)
        assert {str(path) for path in here} == {
            one for one in tracked.stdout.splitlines() if not one.startswith(LEFT_OUT)
        }


def test_the_tracked_files_take_under_55_megabytes() -> None:
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True)
    assert sum((ROOT / name).lstat().st_size for name in listed.stdout.split("\0") if name) < 55e6


def test_the_metadata_has_the_readme_and_names_no_public_repository(source: Path) -> None:
    text = (source / "PKG-INFO").read_text()
    links = re.findall(r"\]\(([^)\s]+)|(?:src|href)=\"([^\"]+)\"", text)
    assert ("docs/index.md", "") in links
    assert "Project-URL" not in text
    assert not [one for one in map("".join, links) if "github.com" in one]


@pytest.mark.parametrize("compiler", ["no-such-compiler", pytest.param("cc", marks=pytest.mark.full)])
def test_a_wheel_from_the_source_distribution_runs_by_itself(source: Path, tmp_path: Path, compiler, monkeypatch):
    monkeypatch.setenv("CC", compiler)
    shutil.rmtree(source / "build", ignore_errors=True)
    with zipfile.ZipFile(build("build_wheel", source, tmp_path)) as file:
        file.extractall(tmp_path / "installed")
        assert list_package_files() - set(file.namelist()) == set()
        assert [name for name in file.namelist() if "egg-info" in name] == []
    guide = (ROOT / "docs/how-to/install.md").read_text()
    (script,) = re.findall(r"^pip install .*whl\n((?:fedsim .*\n)+)", guide, re.MULTILINE)
    command = [sys.executable, "-c", FOLLOW_GUIDE, *script.splitlines()]
    env = {"PYTHONPATH": str(tmp_path / "installed"), "PATH": "/usr/bin:/bin"}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=500, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(f"{tmp_path / 'installed' / 'fedsim' / '__init__.py'}\n")
    assert [*tmp_path.glob("runs/quickstart-*/params.npz")]
    assert [*tmp_path.glob("runs/compare-first-comparison-*/comparison.json")]
    subprocess.run([sys.executable, "-c", SHOW_CARD], cwd=tmp_path, env=env, capture_output=True, check=True)
    assert not [*tmp_path.glob("runs/cards/**/summary.json")], "the shipped records replace every run"
    shown, saved = (tmp_path / "runs/cards/hu2024-walk/card.json", ROOT / "docs/cards/hu2024-walk.json")
    assert json.loads(shown.read_text())["published"] == json.loads(saved.read_text())["published"] != []
    code = "from fedsim.clients.kernels.native.library import describe_library; print(bool(describe_library()))"
    assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=env, text=True).strip() == str(
        compiler == "cc"
    )
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=source.parent / "checkout")
    code = "from fedsim.system.versions import read_commit; print(read_commit())"
    assert subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=env) == commit
    assert [path.name for path in (tmp_path / "installed").iterdir() if path.suffix != ".dist-info"] == ["fedsim"]


@pytest.mark.full
@pytest.mark.ray
def test_the_doctor_runs_from_a_wheel(source: Path, tmp_path: Path, monkeypatch):
    monkeypatch.setenv("CC", "no-such-compiler")
    shutil.rmtree(source / "build", ignore_errors=True)
    with zipfile.ZipFile(build("build_wheel", source, tmp_path)) as file:
        file.extractall(tmp_path / "installed")
    command = [sys.executable, "-m", "fedsim", "doctor"]
    env = {"PYTHONPATH": str(tmp_path / "installed"), "PATH": "/usr/bin:/bin"}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    # The checkout has the native library, so the warning shows that the wheel's code ran.
    assert re.search(r"warn +library .* ok +CNN .* ok +processes .* ok +ray ", done.stdout, re.DOTALL)


def test_a_checkout_without_symbolic_links_says_what_to_do(tmp_path):
    subprocess.run(
        ["git", "-c", "core.symlinks=false", "checkout-index", "-a", f"--prefix={tmp_path}/"], cwd=ROOT, check=True
    )
    for arguments, code in (("setup.py build_py", 1), ("-m fedsim new q --template quickstart", 2)):
        done = subprocess.run([sys.executable, *arguments.split()], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == code
        assert "core.symlinks=true" in done.stderr
