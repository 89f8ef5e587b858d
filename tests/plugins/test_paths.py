"""Paths in the options of any plugin are relative to the scenario's folder."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.plugins import source_files
from fedsim.scenario import hash_input_files, load

CODE = """
from pathlib import Path

from torch import nn
from torch.nn.functional import cross_entropy


def here(table):
    assert isinstance(table, Path) and table.read_text() == "the scenario's", table


def net(input_shape, num_classes, table: Path):
    here(table)
    return nn.Linear(5, num_classes)


def loss(output, y, table: Path):
    here(table)
    return cross_entropy(output, y, reduction="none")


def metric(output, y, table: Path):
    here(table)
    return y * 1.0


def split(labels, clients, seed, table: Path):
    here(table)
    return [k % clients for k in range(len(labels))]


class Who:
    def __init__(self, world, table=Path("table.txt")):
        here(table)

    def cohort(self, round):
        return [0]


class Sink:
    def __init__(self, table: Path):
        here(table)

    def write(self, events):
        pass

    def close(self):
        pass
"""
PLACES = {
    "model": {"model": {"name": "./code_of_mine.py:net", "table": "table.txt"}},
    "loss": {"task": {"loss": {"kind": "./code_of_mine.py:loss", "table": "table.txt"}}},
    "metric": {"task": {"metrics": [{"kind": "./code_of_mine.py:metric", "table": "table.txt"}]}},
    "partition": {"data.partition": {"kind": "./code_of_mine.py:split", "table": "table.txt"}},
    "process": {"participation": {"kind": "./code_of_mine.py:Who"}},
    "sink": {"metrics": {"sinks": [{"kind": "./code_of_mine.py:Sink", "table": "table.txt"}]}},
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.slow
def test_a_relative_path_starts_at_the_scenario(project: Path, monkeypatch: pytest.MonkeyPatch, place: str) -> None:
    (project / "code_of_mine.py").write_text(CODE)
    (project / "table.txt").write_text("the scenario's")
    elsewhere = project / "elsewhere"
    elsewhere.mkdir()
    (elsewhere / "table.txt").write_text("another one")
    monkeypatch.chdir(elsewhere)
    assert fedsim.run("../s.yaml", rounds=1, out="r", **PLACES[place]).status == "completed"


NET = """
from dataclasses import dataclass
from pathlib import Path
from torch import nn

@dataclass(frozen=True)
class Files:
    one: Path

def net(files: {kind}):
    return nn.Linear(5, 3)
"""


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        ("Path | None", "table.txt"),
        ("str | Path", "table.txt"),
        ("list[Path]", ["table.txt"]),
        ("tuple[Path, int]", ["table.txt", 1]),
        ("dict[str, Path] | None", {"one": "table.txt"}),
        ("Files", {"one": "table.txt"}),
    ],
)
def test_every_path_in_an_option_is_an_input(project: Path, kind: str, given: Any) -> None:
    (project / "code_of_mine.py").write_text(NET.format(kind=kind))
    (project / "table.txt").write_text("")
    model = load("s.yaml", [("model", {"name": "./code_of_mine.py:net", "files": given})])
    assert str(project / "table.txt") in [one.path for one in hash_input_files(model)]
    assert repr(project / "table.txt") in repr(model.model.options()["files"])


def test_only_files_inside_fedsim_folders_count_as_library_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for folder in ("fedsim", "strategies"):
        (tmp_path / folder).mkdir()
    (tmp_path / "fedsim" / "strategies").symlink_to(tmp_path / "strategies")
    monkeypatch.setattr(source_files, "FEDSIM_FOLDER", str(tmp_path / "fedsim"))
    names = ("strategies/fedavg.py", "strategies_mine.py", "strategies_mine/rule.py")
    assert [source_files.is_library_file(str(tmp_path / name)) for name in names] == [True, False, False]
