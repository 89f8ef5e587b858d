"""Plugin files that are edited while the Python process keeps running, as in a notebook."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from fedsim.api import read
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment

pytestmark = pytest.mark.slow

OWN = """
from dataclasses import dataclass
from functools import cache, wraps

from torch import nn
from wide import WIDTH

def passed(function):
    @wraps(function)
    def inner(*args, **kwargs):
        return function(*args, **kwargs)
    return inner

@dataclass
class Size:
    width: int = WIDTH

exec("def made(size): return size.width")

class Net(nn.Module):
    @passed
    def __init__(self, input_shape, num_classes, depth: int = 1):
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(64, made(Size())), nn.Linear(made(Size()), num_classes))

    @passed
    def forward(self, x):
        return self.layers(x)
"""


@pytest.fixture
def notebook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """Return a module as a notebook imports it, with a helper beside it."""
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("edited_net.py").write_text(OWN.replace("from wide", "from edited_wide"))
    Path("edited_wide.py").write_text("WIDTH = 4\n")
    yield importlib.import_module("edited_net")
    for name in ("edited_net", "edited_wide"):
        del sys.modules[name]


def build_with_model(module: ModuleType) -> None:
    build_experiment(
        read({"name": "n", "rounds": 1, "data": {"dataset": "digits", "clients": 2}}, {"model": module.Net})
    )


@pytest.mark.parametrize("first", [True, False], ids=["before the first run", "between runs"])
@pytest.mark.parametrize(
    ("file", "before", "after"), [("edited_net.py", "depth: int = 1", "depth: int = 12"), ("edited_wide.py", "4", "40")]
)
def test_file_edited_after_import_is_rejected_until_reloaded(
    notebook: ModuleType, first: bool, file: str, before: str, after: str
) -> None:
    if not first:
        build_with_model(notebook)
    path = Path(file).absolute()
    path.write_text(path.read_text().replace(before, after))
    for _ in range(2):
        with pytest.raises(ScenarioError, match=f"model.name: {path}: .*edited"):
            build_with_model(notebook)
    for name in ("edited_wide", "edited_net"):
        importlib.reload(sys.modules[name])
    build_with_model(notebook)


def test_changed_line_endings_and_timestamps_are_not_edits(notebook: ModuleType) -> None:
    build_with_model(notebook)
    path = Path("edited_net.py")
    path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    build_with_model(notebook)
    path.touch()
    build_with_model(notebook)
