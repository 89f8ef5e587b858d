"""Whatever users do to a study's folder, a rerun writes the newest results and loses nothing of theirs."""

import os
import random
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

import fedsim
from fedsim.analysis.comparison_files import write_comparison_files
from fedsim.cli import main
from fedsim.system.owned_files import RECORD_FILE, list_outputs
from tests.engine.matrix import full_except

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

TABLES = ("comparison.csv", "comparison.json", "table.csv", "table.md", "table.tex")
OUTPUTS = (*TABLES, "comparison.caption.txt", "comparison.html")


class User:
    """Changes a study at random, and remembers what it wrote."""

    def __init__(self, study, seed):
        self.study = study
        self.random = random.Random(seed)
        self.texts = []
        self.foreign = {}
        self.taken = {"comparison.caption.txt"}

    def compose(self):
        self.texts.append(f"My note {len(self.texts)}-{self.random.getrandbits(32)}.".encode())
        return self.texts[-1]

    def edit(self):
        # An earlier copy, or an output beside a user's file, may be edited too.
        path = self.random.choice([path for path in self.list_files() if path.name not in self.foreign])
        lines = path.read_bytes().splitlines(keepends=True)
        lines.insert(self.random.choice([0, len(lines), self.random.randint(0, len(lines))]), self.compose() + b"\n")
        path.write_bytes(b"".join(lines))

    def take_name(self):
        name = self.random.choice(OUTPUTS)
        if (self.study / name).exists():
            (self.study / name).rename(self.study / f"moved-{len(self.texts)}")
        (self.study / name).write_bytes(self.compose())
        self.foreign.pop(name, None)
        self.taken.add(name)
        # A file under a recorded name may be an edit.
        if not (self.study / RECORD_FILE).exists():
            self.foreign[name] = self.texts[-1]

    def convert_line_ends(self):
        end = self.random.choice([b"\n", b"\r\n"])
        for path in self.list_files():
            path.write_bytes(path.read_bytes().replace(b"\r\n", b"\n").replace(b"\n", end))

    def lose_record(self):
        (self.study / RECORD_FILE).unlink(missing_ok=True)

    def copy(self):
        self.study = shutil.copytree(self.study, self.study.with_name(f"{self.study.name}-"))
        for path in self.list_files():
            os.utime(path, (self.random.randrange(2**31),) * 2)

    def act(self):
        self.random.choice(
            [self.edit, self.edit, self.take_name, self.convert_line_ends, self.lose_record, self.copy]
        )()

    def list_files(self):
        return sorted(path for path in self.study.iterdir() if path.name.startswith(OUTPUTS) or ".fedsim." in path.name)


def read_outputs(study):
    return [(study / name).read_bytes() for name in list_outputs(study, OUTPUTS)]


@pytest.mark.parametrize("seed", full_except(range(12), 0))
@pytest.mark.parametrize("release", ["0.9", "0.10", "0.11"])
def test_every_output_is_new_and_no_text_is_lost(release, seed, unpack):
    unpack(release)
    (study,) = Path("runs").glob("compare-compare-*")
    user = User(study, f"{release} {seed}")
    expected = Path("expected-outputs")
    for seeds in (1, 2, 1, 2):
        for _ in range(4):
            user.act()
        found = fedsim.compare("compare.yaml", seeds=seeds, out=user.study, parallel=1)
        shutil.rmtree(expected, ignore_errors=True)
        expected.mkdir()
        write_comparison_files(replace(found, folder=expected))
        assert read_outputs(user.study) == [(expected / name).read_bytes() for name in OUTPUTS]
        assert {*OUTPUTS} - user.taken <= {*list_outputs(user.study, OUTPUTS)}
        everything = b"".join(path.read_bytes() for path in user.study.iterdir() if path.is_file())
        assert [text for text in user.texts if text not in everything] == []
        assert {name: (user.study / name).read_bytes() for name in user.foreign} == user.foreign


def compare(out, seeds):
    assert main(["compare", "compare.yaml", "--seeds", str(seeds), "--out", str(out), "--parallel", "1", "-q"]) == 0


def test_a_script_that_renames_a_method_gets_the_new_numbers(unpack, caplog):
    unpack("0.11")
    (study,) = Path("runs").glob("compare-compare-*")
    table = study / "table.tex"
    edited = table.read_text().replace("FedAvg", "Baseline")
    table.write_text(edited)
    compare(study, 1)
    assert "over 1 seed" in table.read_text()
    assert [path.read_text() for path in study.glob("*.kept-*")] == [edited]
    assert "table.tex.kept-1" in caplog.messages[-1]


def test_a_checkout_with_other_line_ends_is_renewed_without_copies(unpack):
    unpack("0.11")
    (study,) = Path("runs").glob("compare-compare-*")
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "core.autocrlf=true"]
    for words in (["init"], ["add", "-A"], ["commit", "-m", "results"], ["clone", ".", "../clone"]):
        subprocess.run([*git, "-C", study, *words], check=True, capture_output=True)
    clone = Path("runs/clone")
    assert b"\r\n" in (clone / "table.tex").read_bytes()
    before = {name: (clone / name).read_text() for name in TABLES}
    compare(clone, 1)
    assert [name for name in TABLES if (clone / name).read_text() == before[name]] == []
    assert [*clone.glob("*.kept-*"), *clone.glob("*.fedsim.*")] == []


def test_a_paragraph_in_an_old_table_outlasts_a_copy_of_the_study(unpack):
    unpack("0.10")
    (study,) = Path("runs").glob("compare-compare-*")
    with open(study / "table.md", "a") as file:
        file.write("\nMy reading: FedStale needs more rounds.\n")
    copy = shutil.copytree(study, Path("runs/copy"), copy_function=shutil.copy)
    compare(copy, 1)
    assert "over 1 seed" in (copy / "table.md").read_text()
    assert "My reading" in (copy / "table.md.kept-1").read_text()
