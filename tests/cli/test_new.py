from __future__ import annotations

import re
from pathlib import Path

import pytest

from fedsim.cli import main
from fedsim.cli.scenario.new import TEMPLATE
from fedsim.scenario import dump_json_schema, load, scenario_hash
from fedsim.scenario.config_types import get_config_keys
from fedsim.scenario.scenario import Scenario


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_a_new_scenario_is_valid_and_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["new", "my study"]) == 0
    assert "wrote my-study.yaml" in capsys.readouterr().out
    scenario = load("my-study.yaml")
    assert (scenario.name, scenario.data.dataset, scenario.strategy.name) == ("my study", "digits", "fedstale_recent")
    assert (scenario.strategy.server_optimizer.kind, scenario.client.lr) == ("fixed_muon", 0.01)
    assert main(["validate", "my-study.yaml"]) == 0


def test_the_template_starts_as_the_manual_recommends_and_can_compare():
    guide = (Path(__file__).parents[2] / "docs/explanation/choosing-a-strategy.md").read_text()
    main(["new", "x"])
    text = Path("x.yaml").read_text()
    assert re.findall(r"(?m)^strategy: \w+", text) == re.findall(r"(?m)^strategy: \w+", guide)[:1]
    Path("x.yaml").write_text(re.sub(r"(?m)^# (compare:|  - |tune:)", r"\1", text))
    scenario = load("x.yaml")
    assert (len(scenario.compare), scenario.tune.budget, scenario.tune.momentum) == (3, "auto", True)
    assert [variant.name for variant in scenario.origin.variants] == ["auto"]


@pytest.mark.parametrize(
    "name", ["a: b", "no", "1e-3", '"quoted"', "# not a comment", "naïve 日本", "false-positive", "{"]
)
@pytest.mark.slow
def test_special_characters_in_the_name_are_quoted(name: str) -> None:
    assert main(["new", name, "--out", "s.yaml"]) == 0
    assert load("s.yaml").name == name


@pytest.mark.parametrize(("template", "command"), [("quickstart", "run"), ("first-comparison", "compare")])
def test_shipped_scenarios_are_templates(template, command, capsys):
    assert main(["new", "mine", "--template", template]) == 0
    assert f"fedsim {command} mine.yaml" in capsys.readouterr().out
    mine = load("mine.yaml")
    shipped = load(Path(__file__).parents[2] / "scenarios" / f"{template}.yaml")
    assert (mine.name, scenario_hash(mine), mine.compare) == ("mine", scenario_hash(shipped), shipped.compare)
    assert Path("mine.yaml").read_text().startswith("# yaml-language-server: $schema=fedsim.schema.json\n")


def test_first_line_points_to_the_schema_file() -> None:
    main(["new", "x"])
    first = Path("x.yaml").read_text().splitlines()[0]
    assert first == "# yaml-language-server: $schema=fedsim.schema.json"
    assert Path("fedsim.schema.json").read_text() == dump_json_schema()


def test_existing_schema_file_is_reused() -> None:
    Path("schema.json").write_text(dump_json_schema())
    main(["new", "x"])
    assert Path("x.yaml").read_text().startswith("# yaml-language-server: $schema=schema.json\n")
    assert sorted(path.name for path in Path().iterdir()) == ["schema.json", "x.yaml"]


def test_nothing_is_overwritten(capsys: pytest.CaptureFixture[str]) -> None:
    Path("x.yaml").write_text("mine")
    assert main(["new", "x"]) == 2
    assert "x.yaml exists already" in capsys.readouterr().err
    assert Path("x.yaml").read_text() == "mine"
    assert not Path("fedsim.schema.json").exists()


@pytest.mark.parametrize("name", ["", "x" * 201])
def test_invalid_scenario_name_is_rejected(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["new", name, "--out", "s.yaml"]) == 2
    assert re.search(r"name: .*\b200\b", capsys.readouterr().err)
    assert not Path("s.yaml").exists()


def test_a_missing_folder_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["new", "x", "--out", "no/x.yaml"]) == 2
    assert re.search(r"folder no\b", capsys.readouterr().err)


def test_commented_options_in_the_template_are_valid() -> None:
    """Each commented `key: value` of the template can be uncommented and still be a scenario."""
    text = TEMPLATE.replace("<name>", "x")
    optional = re.findall(r"^(?P<indent> *)# (?P<line>[a-z_]+: [^#\n]*?)(?:  +#.*)?$", text, flags=re.MULTILINE)
    assert len(optional) >= 10
    for indent, line in optional:
        if line.startswith(("kind", "nodes", "hosts", "address", "engine", "yaml")):
            continue
        without = re.sub(rf"^{indent}{line.split(':')[0]}:.*\n({indent}  .*\n)*", "", text, flags=re.MULTILINE)
        Path("s.yaml").write_text(without.replace(f"{indent}# {line}", f"{indent}{line}"))
        load("s.yaml")


def test_template_contains_the_main_sections() -> None:
    for key in ("name", "seed", "rounds", "data", "model", "client", "participation", "strategy", "evaluate", "engine"):
        assert key in get_config_keys(Scenario)
        assert re.search(rf"^{key}:", TEMPLATE, flags=re.MULTILINE)


def test_yaml_suffix_is_removed_from_the_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["new", "s.yaml"]) == 0
    assert load("s.yaml").name == "s"
