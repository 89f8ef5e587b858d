"""An error in a plugin gives one line that names the key, or the user's file and line."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from fedsim.cli import main

MISTAKES = {
    "no such file": (
        "s.yaml",
        "rule.py",
        "ruel.py",
        2,
        r"s.yaml:7:18: strategy.name: .*/ruel.py .*did you mean 'rule.py'\?",
    ),
    "no such name": (
        "rule.py",
        "class Fading",
        "class Fadng",
        2,
        r"strategy.name: .*/rule.py has no 'Fading'; did you mean 'Fadng'\?",
    ),
    "no name": ("s.yaml", "rule.py:Fading", "rule.py", 2, r"strategy.name: .* ./rule.py:Fading"),
    "no such module": (
        "s.yaml",
        "./net.py:Net",
        "nett.models:Net",
        2,
        r"s.yaml:4:15: model.name: .*No module named 'nett'",
    ),
    "import error": (
        "net.py",
        "import torch\n",
        "import torchh\n",
        2,
        r"model.name: .*/net.py:3: ModuleNotFoundError: No module named 'torchh'",
    ),
    "import error in a helper": (
        "helpers.py",
        "def share",
        "import nothing_at_all\ndef share",
        2,
        r"/helpers.py:1: ModuleNotFoundError",
    ),
    "a script that runs when it is imported": (
        "net.py",
        "import torch\n",
        "import torch\nimport fedsim\n\nfedsim.run('s.yaml')\n",
        2,
        r"/net.py:6: ScenarioError: .* under if __name__",
    ),
    "syntax": ("rule.py", "(Rule):", "(Rule)", 2, r"strategy.name: .*/rule.py:11: SyntaxError: expected ':'"),
    "not a strategy": ("rule.py", "(Rule):", ":", 2, r"must be a strategy: .*/rule.py:10: the class Fading is not"),
    "not decorated": (
        "rule.py",
        "@dataclass(frozen=True, kw_only=True)",
        "",
        2,
        r"/rule.py:11: the class Fading .*@dataclass",
    ),
    "no step": ("rule.py", "def step", "def stepp", 2, r"/rule.py:10: the class Fading lacks step"),
    "signature": (
        "rule.py",
        "def step(self, state, cohort, sums)",
        "def step(self, state)",
        2,
        r"/rule.py:10: .*step\(self, state\).*\(state, cohort, sums\)",
    ),
    "option": (
        "s.yaml",
        "fade: 0.05",
        "fade: -1",
        2,
        r"s.yaml:7:42: strategy.fade: must be a number of at least 0, got -1",
    ),
    "unknown option": (
        "s.yaml",
        "every: 3}",
        "evry: 3}",
        2,
        r"s.yaml:6:40: participation.evry: unknown key; did you mean 'every'\?",
    ),
    "type": (
        "s.yaml",
        "hidden: 12",
        "hidden: twelve",
        2,
        r"s.yaml:4:37: model.hidden: must be a whole number, got 'twelve'",
    ),
    "unsupported field type": (
        "rule.py",
        "fade: Annotated[float, Ge(0)] = 0.01",
        "fade: __import__('pathlib').Path = 0",
        2,
        r"/rule.py:10: the class Fading has a field 'fade' of type Path; .*use str",
    ),
    "client data that lack something": (
        "data.py",
        'return {"x": x, "y": y}',
        "return type('Mine', (), {'num_clients': 6, 'rows': print, 'num_classes': 3, 'test': None})",
        2,
        r"data.dataset: ./data.py:load \(.*/data.py:4\): returns client data that lack num_examples and input_shape",
    ),
    "missing option": (
        "data.py",
        "classes: int = 3",
        "classes: int",
        2,
        r"data.classes: is missing; give a whole number",
    ),
    "process signature": (
        "who.py",
        "def cohort(self, round)",
        "def cohort(self)",
        2,
        r"participation.kind: .*defines cohort\(self\), but fedsim calls it with \(round\)",
    ),
    "step raises": (
        "rule.py",
        "return state, sums",
        "return 1 / 0, sums",
        3,
        r"./rule.py:Fading: .*/rule.py:26: ZeroDivisionError",
    ),
    "update shape": (
        "rule.py",
        'sums["update"] /',
        'sums["update"][:3] /',
        3,
        r"./rule.py:Fading: .*/rule.py:10: step: the update must be of shape",
    ),
    "coefficients": (
        "rule.py",
        "state.weights[cohort.clients]",
        "state.weights",
        3,
        r"ask: 'update' has coefficients of shape \(6,\) for 2 clients",
    ),
    "stored updates not enabled": (
        "rule.py",
        "LinearSum(state.weights[cohort.clients])",
        "LinearSum(state.weights[cohort.clients], -state.weights[cohort.clients])",
        3,
        r"/rule.py:10: ask: 'update' .* stores_updates = True",
    ),
    "no sum": (
        "rule.py",
        "LinearSum(state.weights[cohort.clients])",
        "state.weights[cohort.clients]",
        3,
        r"/rule.py:10: ask: 'update' .*LinearSum.*got shape",
    ),
    "update not finite": (
        "rule.py",
        "return state, sums",
        'return state, float("nan") * sums',
        3,
        r"/rule.py:10: step: \d+ of \d+ numbers of the update are not finite",
    ),
    "cohort outside": (
        "who.py",
        "return [c for",
        "return [c + 6 for",
        3,
        r"./who.py:InTurn: .*/who.py:4: cohort\(1\): client 10 does not exist",
    ),
    "cohort raises": (
        "who.py",
        "== round %",
        "== rnd %",
        3,
        r"./who.py:InTurn: .*/who.py:11: NameError: name 'rnd' is not defined",
    ),
    "load raises": ("data.py", "y = np", "y = nope", 3, r"./data.py:load: .*/data.py:7: NameError"),
    "load returns": (
        "data.py",
        'return {"x": x, "y": y}',
        "return x",
        2,
        r"data.dataset: ./data.py:load: .*/data.py:4: must return arrays by name .*got ndarray",
    ),
    "forward raises": ("net.py", "torch.relu", "torch.reluu", 3, r"./net.py:Net: .*/net.py:16: AttributeError"),
    "no tensor": ("net.py", "return self.two", "return 1 or self.two", 2, r"/net.py:15\) returns int from its forward"),
    "answers NaN": (
        "net.py",
        "return self.two",
        "return x.new_tensor(float('nan')) * self.two",
        2,
        r"net.py:15\) returns NaN",
    ),
    "keeps count": (
        "net.py",
        "return self.two",
        "self.seen = 1 + getattr(self, 'seen', 0)\n        return self.two",
        2,
        r"/net.py:15\) changes self.seen ",
    ),
    "no module": (
        "s.yaml",
        "net.py:Net",
        "helpers.py:nothing",
        3,
        r"/helpers.py:1: must return a torch.nn.Module, got int",
    ),
    "reserved name": (
        "net.py",
        "hidden: int = 16",
        "hidden: int = 16, build_module: int = 1",
        2,
        "model.name: .*/net.py:.* 'build_module'",
    ),
    "owners": (
        "split.py",
        "% clients",
        "% (clients - 1)",
        3,
        r"./split.py:striped: .*/split.py:4: client 5 gets no example",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.slow
def test_plugin_error_is_one_line_with_its_location(
    project: Path, capsys: pytest.CaptureFixture[str], mistake: str
) -> None:
    name, before, after, code, expected = MISTAKES[mistake]
    if mistake == "no module":
        (project / "helpers.py").write_text(
            f"def nothing(hidden: int):\n    return 3\n\n\n{(project / 'helpers.py').read_text()}"
        )
    file = project / name
    assert before in file.read_text()
    file.write_text(file.read_text().replace(before, after))
    assert main(["run", "s.yaml", "--out", "r", "--quiet"]) == code
    message = capsys.readouterr().err
    assert re.search(expected, message), message
    assert len(message.splitlines()) == 1, message
    assert not (project / "r" / "error.log").is_file() or "Traceback" in (project / "r" / "error.log").read_text()


def test_run_folder_holds_the_traceback_and_the_plugin_code(project: Path, capsys: pytest.CaptureFixture[str]) -> None:
    who = project / "who.py"
    who.write_text(who.read_text().replace("return [c", "return self.missing if round == 3 else [c"))
    assert main(["run", "s.yaml", "--out", "r", "--quiet"]) == 3
    message = capsys.readouterr().err
    assert "/who.py:11: AttributeError" in message
    assert message.endswith(" r/error.log\n")
    assert "Traceback" in (project / "r" / "error.log").read_text()
    assert (project / "r" / "code" / "helpers.py").read_text() == (project / "helpers.py").read_text()
