"""`resume` skips damaged checkpoints and rejects an edited scenario. Finished runs stay intact."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import fsspec
import pytest

import fedsim
from fedsim.api import read
from fedsim.cli import main
from fedsim.core import NoCheckpointError, ScenarioError
from fedsim.engine.checkpoint.storage import write_checkpoint
from fedsim.engine.run.run import execute_run, resume
from fedsim.study.inspection.verify import verify
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder
from tests.engine.matrix import full_except
from tests.faults.helpers import assert_as_undisturbed, build_scenario, notices, undisturbed

pytestmark = pytest.mark.faults


class Crash(BaseException):
    """Simulates the death of the process."""


def run_until_crash(folder: Path, strategy: str = "fedstale", *, after: int = 8, **changes: Any) -> Path:
    """Return the folder of a run whose process died after round `after`. By default it has checkpoints 3 and 6."""

    def at(point: str, round: int) -> None:
        if (point, round) == ("choose", after + 1):
            raise Crash

    with pytest.raises(Crash):
        execute_run(read(build_scenario(strategy, **changes), {}), out=folder, on_phase=at)
    (folder / "summary.json").unlink()
    return folder


def copied(folder: Path, place: Path) -> Path:
    """Copy a run's folder and the store beside it."""
    return Path(shutil.copytree(folder.parent, place / "copy")) / folder.name


def truncate(file: Path) -> None:
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])


def empty(file: Path) -> None:
    file.write_bytes(b"")


def flip(place: float) -> Callable[[Path], None]:
    def flip(file: Path) -> None:
        content = bytearray(file.read_bytes())
        content[int(place * (len(content) - 1))] ^= 4
        file.write_bytes(content)

    return flip


def edit(key: str, value: object) -> Callable[[Path], None]:
    def edit(file: Path) -> None:
        file.write_text(json.dumps({**json.loads(file.read_text()), key: value}))

    return edit


DAMAGES: dict[str, tuple[str, Callable[[Path], None], str]] = {
    "truncated state": ("state.npz", truncate, "bytes instead of"),
    "truncated memories": ("node-1.rows.npy", truncate, "bytes instead of"),
    "empty memories": ("node-2.ids.npy", empty, "has 0 bytes"),
    "missing memories": ("node-3.rows.npy", Path.unlink, "is missing"),
    "missing manifest": ("manifest.json", Path.unlink, "manifest cannot be read"),
    "truncated manifest": ("manifest.json", truncate, "manifest cannot be read"),
    "another run": ("manifest.json", edit("run", "0123456789abcdef"), "belongs to run 0123456789abcdef"),
    "another scenario": ("manifest.json", edit("scenario_hash", "0" * 64), "belongs to another scenario"),
    "no format": ("manifest.json", edit("format", 0), "manifest cannot be read"),
    "no number for a round": ("manifest.json", edit("round", "x"), "manifest cannot be read"),
    "no digests in the manifest": ("manifest.json", edit("files", {"state.npz": 3}), "manifest cannot be read"),
    "no state in the manifest": ("manifest.json", edit("files", {}), "no entry for state.npz"),
    **{
        f"a flipped bit at {place}": ("state.npz", flip(place), "sha256 of state.npz") for place in (0.0, 0.3, 0.7, 1.0)
    },
    **{
        f"a flipped bit in a memory at {place}": ("node-0.rows.npy", flip(place), "sha256") for place in (0.0, 0.5, 1.0)
    },
}


@pytest.fixture(scope="module")
def crashed_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run folder whose process died after round 8."""
    return run_until_crash(tmp_path_factory.mktemp("crashed_run") / "run")


@pytest.mark.parametrize(
    "damage",
    full_except(
        DAMAGES,
        "truncated memories",
        "missing memories",
        "truncated manifest",
        "another run",
        "another scenario",
        "no state in the manifest",
        "a flipped bit at 0.0",
    ),
)
def test_damaged_checkpoint_falls_back_to_previous(damage: str, crashed_run: Path, tmp_path: Path) -> None:
    folder = copied(crashed_run, tmp_path)
    name, do, text = DAMAGES[damage]
    do(folder / "checkpoints" / "round-00000006" / name)
    run = resume(folder)
    assert_as_undisturbed(run, undisturbed("fedstale"))
    reported = [notice for notice in notices(run) if notice["kind"] == "checkpoint"]
    assert len(reported) == 1
    assert reported[0]["text"].startswith("checkpoint round-00000006 rejected: ")
    assert text in reported[0]["text"]


def test_missing_checkpoint_falls_back_to_previous(crashed_run: Path, tmp_path: Path) -> None:
    folder = copied(crashed_run, tmp_path)
    shutil.rmtree(folder / "checkpoints" / "round-00000006")
    assert_as_undisturbed(resume(folder), undisturbed("fedstale"))


def test_resume_without_valid_checkpoint_changes_no_file(
    crashed_run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = copied(crashed_run, tmp_path)
    for file in folder.glob("checkpoints/*/state.npz"):
        truncate(file)
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert main(["resume", str(folder), "--quiet"]) == NoCheckpointError.exit_code == 7
    assert "state.npz" in capsys.readouterr().err
    after = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert {path for path in before if after.get(path) != before[path]} == set()


def test_resume_with_deleted_checkpoints_exits_with_code_7(
    crashed_run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = copied(crashed_run, tmp_path)
    shutil.rmtree(folder / "checkpoints")
    rows = (folder / "rounds.csv").read_bytes()
    assert main(["resume", str(folder), "--quiet"]) == 7
    assert "`fedsim run --overwrite`" in capsys.readouterr().err
    assert (folder / "rounds.csv").read_bytes() == rows


@pytest.mark.parametrize(
    ("kind", "strategy"),
    [
        ("memory://{}/kept", "fedstale"),
        ("{}/kept", "fedavg"),
        pytest.param("{}/kept", "gossip", marks=pytest.mark.full),
        *(pytest.param(kind, "fedstale", marks=pytest.mark.full) for kind in ("local://{}/kept", "file://{}/kept")),
    ],
)
def test_checkpoints_work_at_urls_and_other_folders(kind: str, strategy: str, tmp_path: Path) -> None:
    place = kind.format(tmp_path)
    folder = run_until_crash(tmp_path / "run", strategy, checkpoint={"every": 3, "keep": 2, "path": place})
    assert not (folder / "checkpoints").exists()
    store, root = fsspec.core.url_to_fs(place)
    (kept,) = store.ls(root, detail=False)
    newest = sorted(store.ls(kept, detail=False))[-1]
    assert [path.rpartition("/")[2] for path in sorted(store.ls(kept, detail=False))] == [
        "round-00000003",
        "round-00000006",
    ]
    store.rm_file(f"{newest}/manifest.json")  # as if the process had died while it wrote there
    run = resume(folder)
    assert_as_undisturbed(run, undisturbed(strategy))
    assert [path.rpartition("/")[2] for path in sorted(store.ls(kept, detail=False))] == [
        "round-00000009",
        "round-00000012",
    ]
    assert verify(folder, 12).differences == ()


def test_incomplete_remote_checkpoint_does_not_count_toward_keep(tmp_path: Path) -> None:
    place = RemoteCheckpointFolder(f"memory://{tmp_path}/kept")

    def save(round: int, at: Callable[[str], None] = lambda step: None) -> None:
        about: dict[str, Any] = {"run": "a", "round": round, "scenario_hash": "b", "versions": {}, "latest_results": {}}
        write_checkpoint(place, {"n": round}, lambda folder: {}, **about, keep=2, on_step=at)

    def cut(step: str) -> None:
        if step == "checkpoint.manifest":
            raise Crash

    save(3)
    save(6)
    with pytest.raises(Crash):
        save(7, cut)
    assert place.list_entry_names() == ["round-00000003", "round-00000006", "round-00000007"]
    save(9)
    assert place.list_entry_names() == ["round-00000006", "round-00000009"]


def test_damaged_remote_checkpoint_falls_back_to_previous(tmp_path: Path) -> None:
    place = f"local://{tmp_path}/kept"
    folder = run_until_crash(tmp_path / "run", checkpoint={"every": 3, "path": place})
    (file,) = (tmp_path / "kept").glob("*/round-00000006/node-1.rows.npy")
    flip(0.5)(file)
    assert_as_undisturbed(resume(folder), undisturbed("fedstale"))


def test_unknown_url_scheme_is_rejected_before_start(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"checkpoint\.path: ghost:// "):
        fedsim.run(build_scenario("fedavg", checkpoint={"every": 3, "path": "ghost://a"}), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_resume_rejects_edited_scenario_and_lists_changes(crashed_run: Path, tmp_path: Path) -> None:
    folder = copied(crashed_run, tmp_path)
    file = folder / "scenario.yaml"
    file.write_text(file.read_text().replace("beta: 0.5", "beta: 0.25").replace("seed: 4", "seed: 5"))
    with pytest.raises(ScenarioError) as caught:
        resume(folder)
    text = str(caught.value)
    assert "strategy.beta: was 0.5, now 0.25" in text
    assert "seed: was 4, now 5" in text
    assert caught.value.exit_code == 2


def test_resume_can_add_but_not_remove_rounds(tmp_path: Path) -> None:
    short = fedsim.run(build_scenario("fedstale", rounds=7), out=tmp_path / "run")
    with pytest.raises(ScenarioError, match=r"^--rounds \d+: "):
        resume(short.folder, rounds=6)
    assert_as_undisturbed(resume(short.folder, rounds=12), undisturbed("fedstale"))


def test_changed_software_warns_or_fails_with_strict(crashed_run: Path, tmp_path: Path) -> None:
    folder = copied(crashed_run, tmp_path)
    for manifest in folder.glob("checkpoints/*/manifest.json"):
        content = json.loads(manifest.read_text())
        edit("versions", {**content["versions"], "torch": "1.0", "threads": "2"})(manifest)
    with pytest.raises(ScenarioError, match=r"threads was 2, is 1.*--strict"):
        resume(folder, strict=True)
    run = resume(folder)
    texts = [notice["text"] for notice in notices(run) if notice["kind"] == "checkpoint"]
    assert len(texts) == 2
    assert texts[1].startswith("torch was 1.0, is ")


@pytest.mark.parametrize("strategy", ["fedstale", "gossip"])
def test_resuming_finished_run_changes_no_file(
    strategy: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = copied(undisturbed(strategy).folder, tmp_path)
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert main(["resume", str(folder)]) == 0
    assert re.fullmatch(rf"{re.escape(str(folder))}: completed .*\b12\b.*\n", capsys.readouterr().out)
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before


@pytest.mark.parametrize("strategy", ["fedstale", "gossip"])
@pytest.mark.parametrize("rounds", [None, 12])
def test_verify_changes_no_file(
    strategy: str, rounds: int | None, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = copied(undisturbed(strategy).folder, tmp_path)
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert main(["verify", str(folder), *([] if rounds is None else ["--rounds", str(rounds)])]) == 0
    assert f"{rounds or 3} rounds from " in capsys.readouterr().out
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before


def test_verify_names_differences(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = copied(undisturbed("fedstale").folder, tmp_path)
    rows = (folder / "rounds.csv").read_text().splitlines(keepends=True)
    place = rows[0].split(",").index("train_loss")
    cells = rows[11].split(",")
    (folder / "rounds.csv").write_text(
        "".join([*rows[:11], ",".join([*cells[:place], "9", *cells[place + 1 :]]), rows[12]])
    )
    edit("params_sha256", "f" * 64)(folder / "summary.json")
    assert len(verify(folder).differences) == 4  # Each of the two files has a wrong checksum and a wrong value.
    assert main(["verify", str(folder)]) == 1
    reported = capsys.readouterr().out
    assert "params_sha256: was ffff" in reported
    assert "round 11, train_loss: was 9, is " in reported
