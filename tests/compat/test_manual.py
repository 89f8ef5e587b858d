"""What the README, the manual and the examples of the last release show works unedited, or has an upgrade step.

The pages come from the release's commit. Their outputs are not compared, because a release may correct a result.
"""

import doctest
import inspect
import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
import yaml

import fedsim
from fedsim import core
from fedsim.cli import COMMANDS, main
from fedsim.cli.commands import LazyCommandGroup
from fedsim.core import FedsimError, ScenarioError
from fedsim.scenario import from_dict, json_schema, load
from tests.cli.test_reproduce import stand_ins  # noqa: F401
from tests.docs.pasted_output import NAMED_FILE
from tests.docs.shown_names import find, list_pages, list_shown_names
from tests.docs.test_pages import ROOT, read_code_blocks
from tests.needs import LAST_RELEASE

pytestmark = [pytest.mark.needs("history"), pytest.mark.slow]

UPGRADE_STEPS = {f"api fedsim.{name}(lanes)": "Remove the option" for name in ("compare", "explain", "phase", "sweep")}
"""What no longer works unedited, as the tests name it, and its step in the changelog."""

NOT_IN_PYTHON = {"db", "status"}
"""`fedsim.db` is a file, and `fedsim.status` a tag in MLflow."""
RESULT_MODULES = (
    "fedsim.analysis.comparison",
    "fedsim.analysis.comparison_grid",
    "fedsim.analysis.explanation",
    "fedsim.analysis.phase.map",
    "fedsim.study.sweep",
)
BASE = {
    "name": "block",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 10, "partition": {"kind": "dirichlet", "alpha": 1}},
    "model": "mlp",
}
INCOMPLETE = {
    "how-to/custom-loss-and-metrics": (0, 1, 5),
    "how-to/deploy-with-flower": (0,),
    "how-to/fine-tuning": (1, 2),
    "how-to/flower": (1,),
    "how-to/large-datasets": (1,),
    "how-to/plugins": (1,),
    "how-to/time-series": (0, 1),
    "how-to/your-own-data": (0, 1),
    "reference/table-formats": (0,),
}
"""The YAML blocks that name files which the page leaves to the reader. Their keys must still be known."""
NEED_OTHER_FILES = (
    "examples/fedins/cifar10.yaml",
    "examples/flights/flights.yaml",
    "examples/flower_deployment/scenario.yaml",
    "scenarios/cards/fedstale-carbon-mnist.yaml",
    "scenarios/cards/fleet-extrasensory.yaml",
    "scenarios/traces/extrasensory.yaml",
)


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """A folder with the release's pages, examples and scenarios, but not its code."""
    folder = tmp_path_factory.mktemp("release")
    paths = ["README.md", "docs", "examples", "scenarios"]
    archive = subprocess.check_output(["git", "archive", LAST_RELEASE, *paths], cwd=ROOT)
    subprocess.run(["tar", "-xf", "-"], input=archive, cwd=folder, check=True)
    return folder


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def check_failures(kind, failures):
    """Require that exactly those items of a kind fail which have an upgrade step."""
    found = {f"{kind} {name}": cause for name, cause in failures.items()}
    expected = {name for name in UPGRADE_STEPS if name.startswith(f"{kind} ")}
    assert {name: found[name] for name in found.keys() - expected} == {}
    assert expected - found.keys() == set()


def list_markdown_pages(release):
    return [page for page in list_pages(release) if page.suffix == ".md"]


def write_named_files(release, page, folder):
    files = NAMED_FILE.findall(page.read_text())
    if "quickstart.md#a-first-scenario" in page.read_text():
        files += NAMED_FILE.findall((release / "docs/quickstart.md").read_text())
    for name, text in files:
        (folder / name).write_text(text)
    shutil.copy(release / "scenarios/traces/fleet-log.csv", folder)


def list_commands(block):
    lines = (line.removeprefix("$ ") for line in block.replace("\\\n", " ").splitlines())
    return [shlex.split(line, comments=True)[1:] for line in lines if line.startswith("fedsim ")]


def test_every_name_can_be_imported_where_it_is_shown(release):
    groups = re.findall(r"`fedsim\.(\w+)` \|$", (release / "docs/how-to/plugins.md").read_text(), re.MULTILINE)
    others = {("fedsim", name) for name in (*groups, *NOT_IN_PYTHON)}
    shown = list_shown_names(release) - others
    assert len(shown) > 80
    check_failures("name", {f"{module}.{name}": "is gone" for module, name in shown if find(module, name) is None})


def find_documented(title):
    module, _, name = title.rpartition(".")
    return next(filter(None, (find(one, name) for one in ([module] if module else RESULT_MODULES))), None)


def test_the_api_keeps_its_members_and_parameters(release):
    _, *parts = re.split(r"^### `(.+)`$", (release / "docs/reference/python-api.md").read_text(), flags=re.MULTILINE)
    assert len(parts) > 100
    failures = {}
    for title, text in zip(parts[::2], parts[1::2], strict=True):
        value = find_documented(title)
        assert value is not None, title
        calls = {}
        if signature := re.match(r"\s*```py\n\w+\((.*?)^```", text, re.DOTALL | re.MULTILINE):
            calls[title] = value, re.findall(r"(\w+): ", signature[1])
        members = text.partition("*Methods and properties*")[2]
        for name, parameters in re.findall(r"^- `(\w+)(?:\((.*?)\))?`", members, re.MULTILINE):
            if not hasattr(value, name):
                failures[f"{title}.{name}"] = "is gone"
            elif parameters:
                calls[f"{title}.{name}"] = getattr(value, name), parameters.split(", ")
        for name, (function, parameters) in calls.items():
            accepted = inspect.signature(function).parameters
            failures |= {f"{name}({one})": "is gone" for one in parameters if one not in accepted}
    check_failures("api", failures)


def list_keys_and_choices(schema):
    """Yield each key of each section in a JSON schema, and each of its named values."""

    def walk(node, path):
        if isinstance(node, list):
            for item in node:
                yield from walk(item, path)
        elif isinstance(node, dict):
            yield from (f"{path}={value}" for value in (*node.get("enum", ()), *filter(None, [node.get("const")])))
            for key, inner in node.get("properties", {}).items():
                yield f"{path}.{key}"
                yield from walk(inner, f"{path}.{key}")
            for key in node.keys() - {"properties", "definitions", "default"}:
                yield from walk(node[key], path)

    for name, section in {"Scenario": schema, **schema["definitions"]}.items():
        yield from walk(section, name)


def test_scenarios_keep_their_keys_and_choices(release):
    before = set(list_keys_and_choices(json.loads((release / "scenarios/schema.json").read_text())))
    assert len(before) > 1000
    now = set(list_keys_and_choices(json_schema()))
    check_failures("key", dict.fromkeys(before - now, "is gone"))


def test_every_command_has_valid_options(release):
    group = LazyCommandGroup(COMMANDS)
    blocks = [
        block
        for page in list_markdown_pages(release)
        for language in ("sh", "console")
        for block in read_code_blocks(page, language)
    ]
    commands = [words for block in blocks for words in list_commands(block) if not words[0].startswith("--")]
    assert len(commands) > 150
    failures = {}
    for name, *arguments in commands:
        known = {option for one in group.get_command(None, name).params for option in (*one.opts, *one.secondary_opts)}
        options = {word.partition("=")[0] for word in arguments if word.startswith("--")}
        failures |= {f"{name} {option}": "is gone" for option in options - known - {"--help"}}
    check_failures("option", failures)


@pytest.mark.full
def test_every_yaml_block_loads(release, tmp_path):
    failures = {}
    for page in list_markdown_pages(release):
        path = str(page.relative_to(release).with_suffix("")).removeprefix("docs/")
        folder = page.parent
        if not path.startswith("examples/"):
            folder = tmp_path / path
            folder.mkdir(parents=True, exist_ok=True)
            write_named_files(release, page, folder)
        for number, text in enumerate(read_code_blocks(page, "ya?ml")):
            block = yaml.safe_load(text)
            if "apiVersion" in block:  # This one is for Kubernetes.
                continue
            try:
                from_dict(block if "extends" in block else BASE | block, folder=str(folder))
            except ScenarioError as error:
                lacks_files = number in INCOMPLETE.get(path, ()) and "unknown key" not in str(error)
                if not (lacks_files or needs_download(error)):
                    failures[f"{path} {number}"] = str(error)
    check_failures("block", failures)


def needs_download(error):
    return all("fedsim data get" in str(problem) for problem in getattr(error, "problems", ()) or [error])


def list_scenarios(release, *patterns):
    found = {path for pattern in patterns for path in release.glob(pattern)}
    return sorted(found - {release / name for name in NEED_OTHER_FILES})


@pytest.mark.full
def test_every_scenario_file_loads(release):
    files = list_scenarios(release, "examples/*/*.yaml", "scenarios/**/*.yaml")
    assert len(files) > 50
    failures = {}
    for path in files:
        try:
            load(path)
        except ScenarioError as error:
            if not needs_download(error):
                failures[str(path.relative_to(release))] = str(error)
    check_failures("file", failures)


QUICK = "--parallel 1 --seeds 2 --set rounds=4"
ONE_TRIAL = "--set 'tune={budget: 1}'"
SHORTENED = {"compare": "--parallel 1 --set rounds=4", "sweep": "--parallel 1 --set rounds=4"}
"""Further options for a command. A page may set its own for a command or a scenario's name; None omits the command."""
GUIDES = """
    asynchronous attacks average-model branch-a-run checkpoint-and-resume client-sampling client-selection
    compare-and-tune compression custom-model decentralized-training differential-privacy explain fine-tuning
    large-datasets local-training migrate native-kernel non-iid-data per-client-evaluation performance
    personalization plugins results write-a-scenario write-your-own-method
"""
PAGES = {
    "quickstart": {},
    "start/compare-strategies": {"compare": f"{QUICK} {ONE_TRIAL} --set evaluate.every=1"},
    "start/plan-a-deployment": {
        "timing": "--parallel 1 --seeds 1 --set stop.target=0.2 "
        "--set 'across={participation.round_s: [300, 7200], devices.deadline_s: [240]}'",
        "compare": "--parallel 1 --seeds 1 --set rounds=4 --set tune=null",
    },
    "start/test-your-method": {
        "data": None,
        "figure": None,
        "reproduce": "--parallel 1 --seeds 1 --set 'across={series: [{name: 250 rounds, rounds: 2}]}' "
        "--set data.clients=10 --set data.partition=iid --set card.last=1",
    },
    "how-to/custom-loss-and-metrics": {},
    "how-to/flower": {"flower-app": None},
    "how-to/segmentation-and-survival": {"run": "--set rounds=2"},
    "how-to/your-own-data": {"table": None, "predict": None, "run": "--set rounds=2"},
    **{f"how-to/{name}": {} for name in GUIDES.split()},
}
"""The pages that need no download, GPU, server or file of the reader's."""


def follow(release, path, capfd):
    """Save a page's files, and run its programs and commands in order. Return their number."""
    page = release / "docs" / f"{path}.md"
    text = page.read_text()
    write_named_files(release, page, Path.cwd())
    shutil.copytree(release / "scenarios", "scenarios", ignore=shutil.ignore_patterns("cards"))
    saved = {block for _, block in NAMED_FILE.findall(text)}
    options = SHORTENED | PAGES[path]
    scenario = None
    count = 0
    for language, block in re.findall(r"^```(\w+)\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
        # A `py` block is a fragment, unless the page shows its output or it writes the next scenario's data.
        is_whole = f"{block}```\n\n```text" in text or (".to_csv(" in block and "fedsim" not in block)
        if language == "yml":
            scenario = block
        elif (language == "python" and block not in saved) or (language == "py" and is_whole):
            exec(block, {})
            count += 1
        for command, *arguments in list_commands(block) if language == "sh" else ():
            target = Path(arguments[0] if arguments else command)
            further = options.get(target.stem, options.get(command, ""))
            # The shipped scenarios run in a test of their own.
            if further is None or any("scenarios/" in word for word in arguments):
                continue
            if scenario and target.suffix == ".yaml" and not target.exists():
                target.write_text(scenario)
            assert main([command, *arguments, *shlex.split(further)]) == 0, (arguments, capfd.readouterr().err)
            count += 1
    return count


def expect_upgrade_step(request, name):
    if name in UPGRADE_STEPS:
        request.applymarker(pytest.mark.xfail(reason=UPGRADE_STEPS[name], strict=True))


@pytest.mark.full
@pytest.mark.parametrize("path", PAGES)
def test_a_page_can_be_followed(path, release, request, capfd, quick_studies):
    expect_upgrade_step(request, f"page {path}")
    if path == "start/test-your-method":
        request.getfixturevalue("stand_ins")
    assert follow(release, path, capfd)


@pytest.mark.full
def test_the_programs_of_the_readme_and_the_notebooks_run(release, quick_studies):
    shutil.copytree(release / "scenarios", "scenarios", ignore=shutil.ignore_patterns("cards"))
    cells = json.loads((release / "examples/tutorial.ipynb").read_text())["cells"]
    study = "".join(read_code_blocks(release / "docs/start/compare-from-python.md", "python"))
    programs = [
        *read_code_blocks(release / "README.md", "python"),
        "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"),
        re.sub(r'seeds=5, tune=(\{.*\}|"auto")', 'seeds=2, tune={"budget": 2}, rounds=6, parallel=1', study),
    ]
    assert len(programs) == 3
    for program in programs:
        exec(program, {"__name__": "__main__"})


@pytest.mark.full
def test_the_examples_of_the_api_run(release):
    blocks = read_code_blocks(release / "docs/reference/python-api.md", "pycon")
    assert len(blocks) > 30
    failures = {}
    for number, block in enumerate(blocks):
        # A docstring's example uses the names of its module.
        variables = {"np": np, **vars(core.contracts), **{name: getattr(core, name) for name in core.__all__}}
        variables |= {"fedsim": fedsim, **{name: getattr(fedsim, name) for name in fedsim.__all__}}
        for example in doctest.DocTestParser().get_examples(block):
            try:
                if example.exc_msg is None and not example.options.get(doctest.SKIP):
                    exec(example.source, variables)
            except Exception as error:
                failures.setdefault(number, f"{example.source}{error!r}")
    check_failures("doctest", failures)


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_every_example_and_shipped_scenario_trains(release, tmp_path):
    files = list_scenarios(release, "examples/*/*.yaml", "scenarios/*.yaml", "scenarios/[!c]*/*.yaml")
    assert len(files) > 25
    failures = {}
    for path in files:
        try:
            fedsim.run(path, out=tmp_path / path.parent.name / path.stem, rounds=2, engine={"kind": "serial"})
        except FedsimError as error:
            if not needs_download(error):
                failures[str(path.relative_to(release))] = str(error)
    check_failures("run", failures)
