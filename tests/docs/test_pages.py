"""Check the manual: examples run, generated pages are current, and links resolve."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterator
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import numpy as np
import pytest
import yaml
from sklearn.datasets import load_diabetes

import fedsim
from fedsim import strategies
from fedsim.cli import COMMANDS
from fedsim.metrics import measured, registry
from fedsim.scenario import from_dict
from fedsim.scenario.types import get_allowed_values

ROOT = Path(__file__).parent.parent.parent
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("examples/*/README.md"), *(ROOT / "docs").rglob("*.md")])


def blocks(page: Path, language: str) -> list[str]:
    """The fenced blocks of a language on a page."""
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)


@pytest.mark.parametrize("writer", ["reference", "api"])
def test_generated_pages_are_current(writer: str) -> None:
    spec = spec_from_file_location(writer, ROOT / "docs" / f"{writer}.py")
    assert spec is not None
    assert spec.loader is not None
    reference = module_from_spec(spec)
    spec.loader.exec_module(reference)
    # To regenerate: ./check --write
    for name, text in reference.pages().items():
        assert (reference.FOLDER / name).read_text() == text


def test_the_paper_reproductions_page_is_current() -> None:
    spec = spec_from_file_location("papers", ROOT / "docs" / "papers.py")
    assert spec is not None
    assert spec.loader is not None
    papers = module_from_spec(spec)
    spec.loader.exec_module(papers)
    # To regenerate: python docs/papers.py, or with the folders of new results
    assert len(list(papers.KEPT.glob("*.json"))) >= 9
    assert papers.page() == papers.PAGE.read_text()


def test_the_architecture_diagram_is_current() -> None:
    spec = spec_from_file_location("architecture", ROOT / "docs" / "architecture.py")
    assert spec is not None
    assert spec.loader is not None
    architecture = module_from_spec(spec)
    spec.loader.exec_module(architecture)
    # To regenerate: ./check --write
    assert architecture.PICTURE.read_text() == architecture.picture()


@pytest.fixture
def strategy_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder whose modules count as modules of `strategies`."""
    monkeypatch.setattr(strategies, "__path__", [*strategies.__path__, str(tmp_path)])
    remembered = (strategies.catalogue, get_allowed_values)
    for cached in remembered:
        cached.cache_clear()
    yield tmp_path
    for cached in remembered:
        cached.cache_clear()
    sys.modules.pop("fedsim.strategies.fading", None)


@pytest.mark.slow
def test_the_tutorial_strategy_also_works_as_a_built_in(strategy_folder: Path) -> None:
    page = ROOT / "docs" / "how-to/custom-strategy.md"
    code, (text,) = blocks(page, "python")[0], blocks(page, "yaml")
    (strategy_folder / "fading.py").write_text(code)
    assert "fading" in strategies.catalogue()
    # The tests of built-in strategies require that the defaults reduce to FedAvg under full participation.
    assert vars(strategies.catalogue()["fading"]())["fade"] == 0
    scenario, out = yaml.safe_load(text.replace("./fading.py:Fading", "fading")), strategy_folder / "runs"
    run = fedsim.run(scenario, out=out / "fading")
    unfaded = fedsim.run(scenario, out=out / "unfaded", strategy__fade=0)
    plain = fedsim.run(scenario, out=out / "plain", strategy={"name": "fedavg"})
    assert run.final["test_accuracy"] > 0.5
    assert unfaded.summary["params_sha256"] == plain.summary["params_sha256"] != run.summary["params_sha256"]


def test_the_metric_of_the_page_has_a_column(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (code,) = blocks(ROOT / "docs" / "explanation/architecture.md", "py")
    (tmp_path / "reply_rate.py").write_text(code)
    with monkeypatch.context() as patched:
        patched.setattr(measured, "__path__", [*measured.__path__, str(tmp_path)])
        registry.collect()
        scenario = {
            "name": "page",
            "rounds": 1,
            "data": {"dataset": "digits", "clients": 2},
            "model": {"name": "linear"},
        }
        fedsim.run(scenario, out=tmp_path / "run")
    registry.collect()
    header, row = (tmp_path / "run" / "rounds.csv").read_text().splitlines()
    assert (header.split(",")[-1], row.split(",")[-1]) == ("reply_rate", "1.0")


@pytest.mark.slow
def test_local_training_of_the_page_learns_and_every_key_of_it_counts(tmp_path: Path) -> None:
    (text,) = blocks(ROOT / "docs" / "how-to/local-training.md", "yaml")
    scenario = yaml.safe_load(text)
    run = fedsim.run(scenario, out=tmp_path / "run")
    assert run.final["test_accuracy"] > 0.9
    shas = {fedsim.run(scenario, out=tmp_path / "short", rounds=3).summary["params_sha256"]}
    for key in ("optimizer", "clip_norm", "schedule", "drop_last", "carry_batches"):
        client = {name: value for name, value in scenario["client"].items() if name != key}
        other = fedsim.run({**scenario, "client": client}, out=tmp_path / key, rounds=3)
        shas.add(other.summary["params_sha256"])
    assert len(shas) == 6


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_link_to_a_file_leads_somewhere(page: Path) -> None:
    targets = re.findall(r"\]\(([^)#]+)[^)]*\)", page.read_text())
    missing = [target for target in targets if "://" not in target and not (page.parent / target).exists()]
    assert missing == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_whole_scenario_on_a_page_is_valid(page: Path) -> None:
    for text in blocks(page, "yaml"):
        content = yaml.safe_load(text)
        # Scenarios with plugins need their files; test_guides.py runs those.
        if "rounds" in content and ".py:" not in text:
            if f"fedsim data get {content['data']['dataset']}" in page.read_text():
                content["data"]["dataset"] = "digits"  # The tests download nothing.
            from_dict(content)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_command_on_a_page_exists(page: Path) -> None:
    lines = [line for text in blocks(page, "sh") for line in text.replace("\\\n", " ").splitlines()]
    used = [words[1] for line in lines if (words := shlex.split(line, comments=True))[:1] == ["fedsim"]]
    assert set(used) <= {*COMMANDS, "--help", "--version"}


@pytest.mark.parametrize("page", ["client-sampling", "non-iid-data"])
def test_the_settings_in_the_tables_are_valid(page: str) -> None:
    path = ROOT / "docs" / "how-to" / f"{page}.md"
    settings = re.findall(r"\| `(\{kind: .*\})` \|$", path.read_text(), re.MULTILINE)
    assert len(settings) > 5
    for setting in settings:
        scenario = yaml.safe_load(blocks(path, "yaml")[0])
        section, key = (scenario, "participation") if page == "client-sampling" else (scenario["data"], "partition")
        section[key] = yaml.safe_load(setting)
        from_dict(scenario)


def test_the_manual_lists_every_entry_point_group() -> None:
    sources = [path.read_text() for folder in ("fedsim", "strategies") for path in (ROOT / folder).rglob("*.py")]
    groups = {group for text in sources for group in re.findall(r'^[A-Z_]+ = \w+\(\s*"(fedsim\.\w+)",', text, re.M)}
    listed = re.findall(r"`(fedsim\.\w+)` \|$", (ROOT / "docs/how-to/plugins.md").read_text(), re.MULTILINE)
    assert set(listed) == groups


def test_the_readme_shows_the_measured_speeds() -> None:
    from benchmarks.report import RESULTS, speed

    assert f"<!-- speed -->\n{speed(RESULTS.read_text())}\n\n" in (ROOT / "README.md").read_text()


@pytest.mark.slow
def test_the_runs_of_the_page_of_tasks_learn(tmp_path: Path) -> None:
    page = ROOT / "docs" / "how-to/custom-loss-and-metrics.md"
    table, own = blocks(page, "python")
    load_diabetes(as_frame=True).frame.to_csv(tmp_path / "diabetes.csv", index=False)
    assert "load_diabetes(as_frame=True).frame.to_csv" in table
    (tmp_path / "own.py").write_text(own)
    (tmp_path / "poem.txt").write_text("the rain in spain stays mainly in the plain. " * 60)
    stream = np.random.default_rng(3)
    x = stream.standard_normal((300, 6))
    np.savez(tmp_path / "labels.npz", x=x, y=(x @ stream.standard_normal((6, 4)) > 0).astype(int))
    final = {}
    for text in blocks(page, "yml"):
        scenario = yaml.safe_load(text) | {"folder": str(tmp_path)}
        short = {"rounds": 2} if scenario["name"] == "poem" else {}
        final[scenario["name"]] = fedsim.run(scenario | short, out=tmp_path / scenario["name"]).final
    assert final["diabetes"]["test_r2"] > 0.3
    assert final["labels"]["test_f1"] > 0.5
    assert final["poem"]["test_perplexity"] < 16
    assert final["quantile"]["test_coverage"] > 0.7
    assert {"test_mae", "test_r2_score"} <= final["quantile"].keys()
