"""Check the manual: generated pages are current, links resolve, and the examples do what the pages say."""

from __future__ import annotations

import json
import re
import runpy
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from markdown.extensions.toc import slugify

import fedsim
from fedsim import strategies
from fedsim.cli import COMMANDS
from fedsim.metrics import measured, registry
from fedsim.scenario import from_dict
from fedsim.scenario.config_types import get_values_allowed_by_annotation
from tests.task.imbalanced import make_payments

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PATTERNS = ("*.md", "fedsim/README.md", "examples/*/README.md", "docs/**/*.md", "scenarios/cards/**/*.md")
PAGES = sorted(page for pattern in PATTERNS for page in ROOT.glob(pattern))


def read_code_blocks(page: Path, language: str) -> list[str]:
    """Return the content of each fenced code block of one language on a Markdown page."""
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)


@pytest.mark.parametrize("script", ["reference", "api", "papers", "architecture"])
def test_generated_pages_are_current(script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(DOCS)
    pages = runpy.run_path(str(DOCS / f"{script}.py"))["build_pages"]()
    assert pages
    for name, text in pages.items():
        assert (DOCS / name).read_text() == text, f"{name} is outdated; run ./check --write"


def test_a_published_result_without_its_summary_is_not_saved(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(DOCS)
    save = runpy.run_path(str(DOCS / "papers.py"))["save_results"]
    monkeypatch.setitem(save.__globals__, "SAVED_RESULTS", tmp_path / "saved")
    result = json.loads((DOCS / "cards" / "guo2025-mnist.json").read_text())
    file = tmp_path / save.__globals__["JSON_FILE"]
    file.write_text(json.dumps(result))
    save([tmp_path])
    file.write_text(json.dumps(result | {"tables": []}))
    with pytest.raises(SystemExit, match="--record"):
        save([tmp_path])
    assert json.loads((tmp_path / "saved" / "guo2025-mnist.json").read_text()) == result


def test_file_links_point_to_existing_files() -> None:
    broken = [
        (page.name, target)
        for page in PAGES
        for target in re.findall(r"\]\(([^)#]+)[^)]*\)", page.read_text())
        if "://" not in target and not (page.parent / target).exists()
    ]
    assert broken == []


def test_links_from_outside_the_site_point_to_existing_headings() -> None:
    """MkDocs checks the links of the manual itself."""
    for page in (*ROOT.glob("*.md"), *ROOT.glob("examples/*/README.md")):
        for target, anchor in re.findall(r"\]\(([^):#]+\.md)#([^)]+)\)", page.read_text()):
            headings = re.findall(r"^#+ (.*)", (page.parent / target).read_text(), re.MULTILINE)
            assert anchor in [slugify(heading, "-") for heading in headings], (page.name, target)


def test_complete_scenarios_in_the_manual_are_valid() -> None:
    checked = 0
    for page in PAGES:
        for text in read_code_blocks(page, "yaml"):
            scenario = yaml.safe_load(text)
            # Scenarios with plugins or a base need those files; the tests of their pages run them.
            if "rounds" in scenario and "extends" not in scenario and ".py:" not in text:
                for dataset in re.findall(r"fedsim data get ([\w-]+)", page.read_text()):  # The tests download nothing.
                    text = text.replace(f"dataset: {dataset}", "dataset: digits")
                from_dict(yaml.safe_load(text.replace("file: fleet-log", f"file: {ROOT}/scenarios/traces/fleet-log")))
                checked += 1
    assert checked > 10


def test_commands_in_the_manual_exist() -> None:
    scripts = [text.replace("\\\n", " ") for page in PAGES for text in read_code_blocks(page, "sh")]
    commands = [shlex.split(line, comments=True) for script in scripts for line in script.splitlines()]
    assert {"run"} <= {words[1] for words in commands if words[:1] == ["fedsim"]} <= {*COMMANDS, "--help", "--version"}


@pytest.mark.parametrize("page", ["client-sampling", "non-iid-data"])
def test_settings_in_tables_are_valid(page: str) -> None:
    path = DOCS / "how-to" / f"{page}.md"
    settings = re.findall(r"\| `(\{kind: .*\})` \|$", path.read_text(), re.MULTILINE)
    assert len(settings) > 5
    for setting in settings:
        scenario = yaml.safe_load(read_code_blocks(path, "yaml")[0])
        section, key = (scenario, "participation") if page == "client-sampling" else (scenario["data"], "partition")
        section[key] = yaml.safe_load(setting)
        from_dict(scenario)


def test_plugin_page_lists_every_entry_point_group() -> None:
    sources = [path.read_text() for folder in ("fedsim", "strategies") for path in (ROOT / folder).rglob("*.py")]
    groups = {group for text in sources for group in re.findall(r'^[A-Z]\w+ = \w+\(\s*"(fedsim\.\w+)",', text, re.M)}
    listed = re.findall(r"`(fedsim\.\w+)` \|$", (DOCS / "how-to/plugins.md").read_text(), re.MULTILINE)
    assert set(listed) == groups


@pytest.fixture
def strategy_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield a temporary folder in which fedsim also looks for built-in strategies."""
    monkeypatch.setattr(strategies, "__path__", [*strategies.__path__, str(tmp_path)])
    cached_functions = (strategies.get_catalog, get_values_allowed_by_annotation)
    for function in cached_functions:
        function.cache_clear()
    yield tmp_path
    for function in cached_functions:
        function.cache_clear()
    sys.modules.pop("fedsim.strategies.fading", None)


@pytest.mark.slow
def test_example_strategy_also_works_as_a_built_in(strategy_folder: Path) -> None:
    page = DOCS / "how-to/write-your-own-method.md"
    code, (text,) = read_code_blocks(page, "python")[0], read_code_blocks(page, "yaml")
    (strategy_folder / "fading.py").write_text(code)
    assert "fading" in strategies.get_catalog()
    # The tests of built-in strategies require that the defaults reduce to FedAvg under full participation.
    assert vars(strategies.get_catalog()["fading"]())["fade"] == 0
    scenario, out = yaml.safe_load(text.replace("./fading.py:Fading", "fading")), strategy_folder / "runs"
    assert fedsim.run(scenario, out=out / "whole").final["test_accuracy"] > 0.5
    changes = {"fading": {}, "unfaded": {"strategy__fade": 0}, "fedavg": {"strategy": {"name": "fedavg"}}}
    fading, unfaded, fedavg = (
        fedsim.run(scenario, out=out / name, rounds=3, **change).summary["params_sha256"]
        for name, change in changes.items()
    )
    assert unfaded == fedavg != fading


def test_example_metric_gets_a_column_in_rounds_csv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (code,) = read_code_blocks(ROOT / "fedsim/README.md", "py")
    (tmp_path / "reply_rate.py").write_text(code)
    scenario = {"name": "page", "rounds": 1, "data": {"dataset": "digits", "clients": 2}, "model": {"name": "linear"}}
    with monkeypatch.context() as patched:
        patched.setattr(measured, "__path__", [*measured.__path__, str(tmp_path)])
        registry.load_builtin_metrics()
        fedsim.run(scenario, out=tmp_path / "run")
    registry.load_builtin_metrics()
    header, row = (tmp_path / "run" / "rounds.csv").read_text().splitlines()
    assert dict(zip(header.split(","), row.split(","), strict=True))["reply_rate"] == "1.0"


@pytest.mark.slow
@pytest.mark.full
def test_local_training_example_learns_and_each_option_has_an_effect(tmp_path: Path) -> None:
    scenario = yaml.safe_load(read_code_blocks(DOCS / "how-to/local-training.md", "yaml")[0])
    assert fedsim.run(scenario, out=tmp_path / "run").final["test_accuracy"] > 0.9
    hashes = {fedsim.run(scenario, out=tmp_path / "short", rounds=3).summary["params_sha256"]}
    for key in ("optimizer", "clip_norm", "schedule", "drop_last", "carry_batches"):
        client = {name: value for name, value in scenario["client"].items() if name != key}
        hashes.add(fedsim.run({**scenario, "client": client}, out=tmp_path / key, rounds=3).summary["params_sha256"])
    assert len(hashes) == 6


@pytest.mark.slow
@pytest.mark.full
def test_loss_and_metric_examples_learn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    page = DOCS / "how-to/custom-loss-and-metrics.md"
    write_table, plugin = read_code_blocks(page, "python")
    exec(write_table, {})
    Path("quantile.py").write_text(plugin)
    make_payments().drop(columns="site").rename(columns={"label": "outcome"}).to_csv("payments.csv", index=False)
    final = {}
    for text in read_code_blocks(page, "yml"):
        scenario = yaml.safe_load(text) | {"folder": str(tmp_path)}
        final[scenario["name"]] = fedsim.run(scenario, out=tmp_path / scenario["name"]).final
    assert final["diabetes"]["test_r2"] > 0.3
    assert final["fraud"]["test_recall"] > 0.7
    assert final["quantile"]["test_coverage"] > 0.7
    assert {"test_mae", "test_r2_score"} <= final["quantile"].keys()
