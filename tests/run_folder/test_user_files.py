"""fedsim deletes or replaces only a file that it wrote, or that the user named as the output."""

import os
import shlex
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.cli import COMMANDS, main
from fedsim.core import FedsimError, ScenarioError
from fedsim.core.run_files import OPTIONAL_FILES
from fedsim.engine.run.model_files import _create_export_folder
from fedsim.run_folder.checksums import find_damaged_files
from fedsim.run_folder.discovery import is_run_folder
from fedsim.run_folder.transfer import read_for_worker, write_from_worker
from fedsim.run_folder.user_files import find_user_files
from fedsim.system.output_signatures import looks_like_output
from fedsim.system.owned_files import RECORD_FILE, list_outputs, write_outputs
from tests.compat.write_files import deploy_rule

MINE = b"my own\n"
TRACEBACK = "Traceback (most recent call last):\nKeyError: 'my own'\n"
FAILING_RULE = """
from fedsim.strategies.fedavg import FedAvg

class Mine(FedAvg):
    def step(self, *_):
        raise KeyError("a fault")
"""
SCENARIO = """
name: toy
rounds: 2
data: {dataset: synthetic, clients: 4, dimension: 5, classes: 3, examples: 24, test_examples: 60}
model: linear
participation: {kind: bernoulli, probabilities: 0.6}
devices: {steps_per_s: 10}
engine: {kind: serial, nodes: 1}
checkpoint: {every: 2}
figure: {y: [test_accuracy]}
"""
CARD = """
compare: [fedavg]
card:
  title: A small card
  source: {paper: none}
  claims: [{says: The loss is finite, metric: test_loss, of: fedavg, below: 100}]
  seeds: 2
  hours: {full: 1, quick: 1}
  quick: {rounds: 2}
"""
STUDY = "--parallel 1 -q --out study"
TARGET = "--target test_accuracy=0.1"
AXES = "participation.probabilities=0.4,0.8", "client.lr=0.01,0.02"
IN_STUDY = {"parallel": 1, "out": "study"}
APP = Path(__file__).parents[2] / "examples/flower_client/app"

# The output that a call names begins with `named`.
CALLS = [
    "new mine --out named.yaml",
    "run s.yaml -q --out run --overwrite",
    f"compare s.yaml --strategies fedavg --seeds 1 --tune client.lr=0.1,0.2 --tune-seeds 1 {TARGET} {STUDY}",
    f"compare s.yaml --strategies fedavg --seeds 1 --across client.lr=0.1,0.2 {TARGET} {STUDY} --overwrite",
    f"sweep grid.yaml {TARGET} {STUDY}",
    f"explain s.yaml --seeds 2 {STUDY}",
    f"phase s.yaml --x {AXES[0]} --y {AXES[1]} --family fedavg,mifa --seeds 2 --trials 0 {STUDY}",
    f"reproduce card.yaml {STUDY}",
    "data s.yaml --out named.png",
    "participation s.yaml --out pictures",
    "schedule s.yaml --out named.npz",
    "schema --out named.json",
    "resume stored --rounds 4 -q",
    "branch stored --set rounds=3 -q --out child --overwrite",
    "report stored --out named.pdf",
    "table stored --out named.tex",
    "figure stored --out named.pdf",
    "figure stored --each --y test_accuracy,test_loss --out named.svg",
    "export stored --out named.csv",
    "predict stored new.npy --out named.csv",
    "profile s.yaml --rounds 2 --out profiled",
    *("validate s.yaml", "list strategies", "plan s.yaml", "verify stored"),
    *("runs --store fedsim.db", "tag stored best", "delete stored --folders --yes"),
]
SLOW_CALLS = ["demo -q --out run --overwrite", f"flower-app {APP} --nodes 2 --out run --overwrite", "check fedavg"]
FUNCTIONS = {
    "run": lambda: fedsim.run("s.yaml", out="run", overwrite=True),
    "resume": lambda: fedsim.resume("stored", rounds=4),
    "branch": lambda: fedsim.branch("stored", rounds=3, out="child", overwrite=True),
    "compare": lambda: fedsim.compare("s.yaml", ["fedavg"], 1, **IN_STUDY),
    "sweep": lambda: fedsim.sweep("grid.yaml", **IN_STUDY),
    "explain": lambda: fedsim.explain("s.yaml", seeds=2, **IN_STUDY),
    "phase": lambda: fedsim.phase("s.yaml", *AXES, ["fedavg", "mifa"], 2, trials=0, **IN_STUDY),
    "table": lambda: fedsim.table("stored", out="named.md"),
    "figure": lambda: fedsim.figure("stored", out="named.pdf"),
    "load": lambda: fedsim.load("stored"),
    "open_run": lambda: fedsim.open_run("stored").rounds,
    "flower": lambda: deploy_rule("fedvarp", 2, "deployed"),
}
# `serve` and `sync` write only to a database, and `doctor` to temporary folders.
WITHOUT_FILES = {"serve", "sync", "doctor"}


@pytest.fixture(autouse=True)
def without_drawing(monkeypatch, quick_studies):
    for name in ("render.layout.draw_screen_figure", "render.layout.draw_paper_figure", "render.layout.save_figure"):
        monkeypatch.setattr(f"fedsim.analysis.{name}", lambda *_, **__: b"picture")
    monkeypatch.setattr("fedsim.analysis.explanation.Explanation.plot", lambda _: None)


@pytest.fixture
def project():
    Path("s.yaml").write_text(SCENARIO)
    Path("grid.yaml").write_text(SCENARIO + "sweep: {client.lr: [0.01]}")
    Path("card.yaml").write_text(SCENARIO + CARD)
    np.save("new.npy", np.zeros((2, 5), np.float32))
    return Path.cwd()


def call(name):
    if name not in FUNCTIONS:
        return main(shlex.split(name))
    try:
        FUNCTIONS[name]()
    except FedsimError as error:
        return error.exit_code
    return 0


def list_files():
    return {path for path in Path().rglob("*") if path.is_file() and not path.name.endswith(("-wal", "-shm"))}


def put(*paths):
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(MINE)
    return [*map(Path, paths)]


def are_whole(paths):
    return all(path.is_file() and path.read_bytes() == MINE for path in paths)


def test_every_command_and_function_is_covered():
    assert {words.split()[0] for words in CALLS + SLOW_CALLS} | WITHOUT_FILES == {*COMMANDS}
    assert {name for name in fedsim.__all__ if name[0].islower()} <= {*FUNCTIONS}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        *CALLS,
        *sorted(FUNCTIONS.keys() - {"phase", "explain"}),
        *(pytest.param(name, marks=pytest.mark.full) for name in ("phase", "explain", *SLOW_CALLS)),
    ],
)
def test_a_users_file_stays_whole_under_any_name_of_an_output(name, project, tmp_path_factory, monkeypatch, caplog):
    def enter_fresh_folder():
        monkeypatch.chdir(shutil.copytree(project, tmp_path_factory.mktemp("fresh"), dirs_exist_ok=True))
        if name in FUNCTIONS or "stored" in name or "fedsim.db" in name:
            fedsim.run("s.yaml", out="stored")

    enter_fresh_folder()
    before = list_files()
    assert call(name) == 0
    # The Flower app's own code saves final_model.pt.
    names = {path for path in list_files() - before if path.stem not in ("named", "final_model")}
    in_runs = {path for path in names if any(map(is_run_folder, path.parents))}
    needed = {path for path in names - in_runs if path.name.startswith(".") or path.suffix in (".db", ".jsonl", ".npz")}
    results = names - in_runs - needed
    # Even without its record, a folder's outputs are renewed. The pictures are not drawn here.
    texts = [path for path in results if path.suffix not in (".png", ".pdf", ".svg") and not name.startswith("new")]
    assert [path for path in texts if not looks_like_output(path.name, path.read_bytes())] == []
    # A call may refuse to start, so a name that it needs would hide what it does with the others.
    one_of_each_kind = {path.suffix.replace(".json", path.name): path for path in sorted(needed, reverse=True)}.values()
    visible = {path for path in in_runs if not path.name.startswith(".")}
    trials = {frozenset(paths) for paths in (names, in_runs, visible, results, *([path] for path in one_of_each_kind))}
    for paths in filter(None, trials):
        enter_fresh_folder()
        put(*paths)
        # Without a mark, a study refuses any folder that is not empty.
        if paths != names and Path("study").exists():
            Path("study/tuning").mkdir(exist_ok=True)
        caplog.clear()
        code = call(name)
        assert not [path for path in paths if not are_whole([path])]
        if paths == results and not name.startswith("new"):
            assert code == 0
            said = caplog.text if name in FUNCTIONS else caplog.messages[-1]
            assert all(path.name in said for path in paths)
            assert all(path.with_stem(f"{path.stem}.fedsim").is_file() for path in paths)


@pytest.mark.parametrize("words", ["compare s.yaml --strategies fedavg --seeds 1", "sweep grid.yaml"])
def test_a_repeated_study_removes_only_its_own_files_about_a_target(words, project, capsys):
    files = [Path("study", f"target.{kind}") for kind in ("csv", "png", "html")]
    assert call(f"{words} {TARGET} {STUDY}") == 0
    assert all(map(Path.exists, files))
    assert call(f"{words} {STUDY}") == 0
    assert not any(map(Path.exists, files))
    put(*files)
    for target in ("", TARGET):
        capsys.readouterr()
        assert call(f"{words} {target} {STUDY}") == 0
        assert "target.csv" not in capsys.readouterr().out
        assert are_whole(files)


def test_an_edited_file_is_set_aside_and_earlier_copies_stay(caplog):
    here = Path()
    assert write_outputs(here, {"a.tex": "1", "b.tex": "1"}) == ["a.tex", "b.tex"]
    for edit in ("first", "second", "first"):
        Path("a.tex").write_text(edit)
        assert write_outputs(here, {"a.tex": "2", "b.tex": "2"}) == list_outputs(here, ["a.tex", "b.tex"])
        assert Path("a.tex").read_text() == "2"
    assert "a.tex.kept-2" in caplog.messages[1]
    Path("a.tex").write_text("third")
    write_outputs(here, {"a.tex": None, "b.tex": None})
    assert [path.read_text() for path in sorted(here.iterdir())] == ["first", "second", "third"]


def test_an_output_stands_beside_a_users_file_until_its_name_is_free():
    here = Path()
    files = put("a.csv", "a.fedsim.csv")
    for content in "12":
        assert write_outputs(here, {"a.csv": content}) == []
    assert list_outputs(here, ["a.csv"]) == ["a.fedsim-2.csv"]
    assert Path("a.fedsim-2.csv").read_text() == "2"
    files[0].unlink()
    assert write_outputs(here, {"a.csv": "3"}) == ["a.csv"]
    assert sorted(os.listdir()) == [RECORD_FILE, "a.csv", "a.fedsim.csv"]
    assert are_whole(files[1:])


def test_an_edited_caption_stays():
    write_outputs(Path(), {"a.caption.txt": "1"})
    files = put("a.caption.txt")
    for content in "23":
        write_outputs(Path(), {"a.caption.txt": content})
        assert Path("a.caption.fedsim.txt").read_text() == content
    assert are_whole(files)


def test_the_last_line_names_a_users_file_and_the_output_beside_it(project, caplog):
    assert call(f"sweep grid.yaml {STUDY}") == 0
    Path("study", RECORD_FILE).unlink()
    put("study/sweep.csv")
    assert call(f"sweep grid.yaml {STUDY}") == 0
    assert all(name in caplog.messages[-1] for name in ("sweep.csv", "sweep.fedsim.csv"))


def test_links_and_folders_are_the_users():
    write_outputs(Path(), {"a.csv": "1"})
    os.rename("a.csv", "paper.csv")
    os.symlink("paper.csv", "a.csv")
    os.mkdir("b.csv")
    assert write_outputs(Path(), {"a.csv": "2", "b.csv": "2"}) == ["a.csv"]
    write_outputs(Path(), {"a.csv": None, "b.csv": None})
    assert (Path("a.csv").is_symlink(), Path("paper.csv").read_text(), Path("b.csv").is_dir()) == (True, "2", True)


def test_a_kill_between_the_record_and_the_file_loses_no_ownership(monkeypatch):
    from fedsim.system.files import atomic_write

    def write_only_the_record(path, content):
        if path.name != RECORD_FILE:
            raise KeyboardInterrupt
        atomic_write(path, content)

    write_outputs(Path(), {"a.csv": "1"})
    monkeypatch.setattr("fedsim.system.owned_files.atomic_write", write_only_the_record)
    with pytest.raises(KeyboardInterrupt):
        write_outputs(Path(), {"a.csv": "2"})
    monkeypatch.setattr("fedsim.system.owned_files.atomic_write", atomic_write)
    assert Path("a.csv").read_text() == "1"
    assert write_outputs(Path(), {"a.csv": "3"}) == ["a.csv"]


def test_concurrent_writers_share_a_record():
    names = [f"{number}.txt" for number in range(8)]
    with ThreadPoolExecutor(8) as pool:
        [*pool.map(lambda name: write_outputs(Path(), {name: "1"}), names)]
    assert list_outputs(Path(), names) == names


def test_overwrite_does_not_take_a_project_for_a_run(project):
    shutil.copy("s.yaml", "scenario.yaml")
    files = put("code/train.py", "checkpoints/best.pt")
    with pytest.raises(ScenarioError, match="--out"):
        fedsim.run("scenario.yaml", out=".", overwrite=True)
    assert are_whole(files)
    assert Path("scenario.yaml").read_text() == SCENARIO


def test_files_that_were_added_to_a_run_outlast_it(project):
    fedsim.run("s.yaml", out="run")
    added = ["checkpoints/round-00000002-best/state.npz", "code/notes.py", "merged/model.bin"]
    files = put(*(f"run/{name}" for name in (*added, "error.log", "ray.log", "wandb/a", ".notes.tmp")))
    fedsim.resume("run", rounds=10)
    fedsim.run("s.yaml", out="run", overwrite=True)
    assert sorted(line.partition(":")[0] for line in find_damaged_files(Path("run"))) == added
    assert call("delete run --folders --yes") == 0
    assert are_whole(files)
    assert {path for path in list_files() if path.parts[0] == "run"} == {*files}


def test_files_from_a_clusters_worker_replace_only_the_runs(project):
    remote, local = (fedsim.run("s.yaml", out=name, seed=seed).folder for seed, name in enumerate(["remote", "local"]))
    scenario = fedsim.scenario.load("s.yaml")
    files = put("local/code/notes.py", "local/error.log")
    user_files = find_user_files(local)
    (remote / "error.log").write_text("Traceback (most recent call last):\n")
    sent = read_for_worker(remote, remote / "checkpoints", scenario)
    write_from_worker(local, local / "checkpoints", sent, scenario, user_files)
    assert are_whole(files)
    assert (local / "params.npz").read_bytes() == (remote / "params.npz").read_bytes()
    files[1].unlink()
    write_from_worker(local, local / "checkpoints", sent, scenario, user_files)
    assert files[1].read_bytes() == sent.pop("error.log")
    write_from_worker(local, local / "checkpoints", sent, scenario, user_files)
    assert not files[1].exists()


def test_a_clusters_worker_takes_checkpoints_from_elsewhere_for_the_runs(project):
    scenario = fedsim.scenario.load("s.yaml", ["checkpoint.path=saved"])
    folder = fedsim.run(scenario, out="driver").folder
    (checkpoints,) = {path.parent for path in Path("saved").glob("*/round-*")}
    for name, content in read_for_worker(folder, checkpoints, fedsim.scenario.load("s.yaml")).items():
        put(f"worker/{name}")[0].write_bytes(content)
    assert list(Path("worker/checkpoints").glob("round-*"))
    assert find_user_files(Path("worker")) == []
    assert fedsim.resume("worker", rounds=4).summary["rounds"] == 4


def test_an_exported_model_stands_beside_the_users_files(caplog):
    for name, is_written in (("notes.txt", True), ("config.json", False)):
        target = Path(name, "merged")
        files = put(target / name)
        with _create_export_folder(target) as staging:
            (staging / "config.json").write_text("{}")
        assert are_whole(files)
        assert ((target / "config.json").read_text() == "{}") == is_written != ("kept" in caplog.text)
        assert os.listdir(name) == ["merged"]


@pytest.mark.parametrize("words", ["resume run --rounds 4", "run s.yaml --out run --overwrite"])
def test_a_rerun_keeps_a_redirected_log_and_the_names_that_it_does_not_need(words, project):
    fedsim.run("s.yaml", out="run")
    files = put(*(f"run/{name}" for name in (*OPTIONAL_FILES, "memory/notes.txt") if not Path("run", name).exists()))
    assert Path("run/clients.npy") in files
    log = Path("run/error.log")
    log.write_text(TRACEBACK)
    for _ in range(2):
        assert call(f"{words} -q") == 0
    assert are_whole(files)
    assert log.read_text() == TRACEBACK


def test_a_plugins_traceback_goes_beside_a_users_log_and_is_removed_later(project, capsys):
    fedsim.run("s.yaml", out="run")
    files = put("run/error.log")
    Path("mine.py").write_text(FAILING_RULE)
    assert call("run s.yaml --set strategy=./mine.py:Mine --out run --overwrite -q") != 0
    assert "run/error.fedsim.log" in capsys.readouterr().err
    assert "KeyError" in Path("run/error.fedsim.log").read_text()
    assert call("run s.yaml --out run --overwrite -q") == 0
    assert [*Path("run").glob("*.log")] == files
    assert are_whole(files)


def test_a_users_files_outlast_a_rerun_that_is_killed(project, monkeypatch):
    fedsim.run("s.yaml", out="run")
    files = put("run/clients.npy", "run/code/notes.py")
    with monkeypatch.context() as patch:
        patch.setattr("fedsim.run_folder.writer.RunFolder.write_summary", lambda _, summary: summary)
        fedsim.run("s.yaml", out="run", overwrite=True)
    assert not Path("run/summary.json").exists()
    fedsim.run("s.yaml", out="run", overwrite=True)
    assert are_whole(files)


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("checkpoints/round-00000002/mine.txt", "resume run --rounds 4"),
        ("clients.npy", "run s.yaml --set personal=ditto --out run --overwrite"),
        ("branch.npz", "branch stored --set rounds=3 --out run --overwrite"),
    ],
)
def test_a_run_refuses_to_take_a_name_that_the_user_has_taken(name, words, project, capsys):
    for folder in ("run", "stored"):
        fedsim.run("s.yaml", out=folder)
    files = put(f"run/{name}")
    assert call(words) == 2
    assert name in capsys.readouterr().err
    assert are_whole(files)
    assert fedsim.open_run("run").status == "completed"
