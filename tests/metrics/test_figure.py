"""`fedsim figure`: curves over rounds, time or bytes, configured in the scenario or by options."""

from pathlib import Path

import pytest

from fedsim.analysis.curves.plot import CurveFigure, write_study_figure
from fedsim.analysis.outcome import RunResult
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.metrics import Evaluated, Event, RoundDone
from fedsim.scenario import from_dict, scenario_hash
from fedsim.scenario.figure import Figure
from fedsim.store.database import Store
from tests.metrics.conftest import started

pytestmark = pytest.mark.slow

SCENARIO = """\
name: toy
rounds: 2
data: {dataset: digits, clients: 4}
model: {name: linear}
figure: {x: bytes_up, y: [test_loss], panels: client.lr}
"""


def run(strategy: str, seed: int, lr: float) -> list[Event]:
    """Return two rounds that send 10 and 30 bytes, with losses 4, 2, 1 times the seed."""
    word = f"{strategy}-{seed}-{lr}"
    text = f"client: {{lr: {lr}}}\nstrategy: {{name: {strategy}}}\nseed: {seed}\n"
    events: list[Event] = [
        started(word, name=f"toy: {strategy}", strategy=strategy, seed=seed, rounds=2, scenario=text)
    ]
    events += [Evaluated(run=word, round=r, values={"test_loss": seed * 4 / 2**r}) for r in range(3)]
    return events + [RoundDone(run=word, round=r, values={"bytes_up": 20 * r - 10, "virtual_s": r / 2}) for r in (1, 2)]


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s.yaml").write_text(SCENARIO)
    found = Store("runs/fedsim.db")
    for strategy in ("fedavg", "mifa"):
        found.write([event for seed in (1, 3) for lr in (0.1, 0.2) for event in run(strategy, seed, lr)])
    return found


def test_bytes_of_rounds_add_up_and_times_are_times(store: Store) -> None:
    rows = tuple(row for row in store.runs() if "0.1" in row.run)
    for x, places in (("bytes_up", [0, 10, 40]), ("virtual_s", [0, 0.5, 1]), ("round", [0, 1, 2])):
        (panel,) = CurveFigure(store, rows, Figure(x=x, y=("test_loss",))).panels
        assert [*panel.curves] == ["fedavg", "mifa"]
        assert panel.curves["mifa"].rounds.tolist() == places
        assert panel.curves["mifa"].mean.tolist() == [8, 4, 2]


def test_a_key_has_a_panel_for_each_value(store: Store) -> None:
    found = CurveFigure(store, tuple(store.runs()), Figure(panels="client.lr"))
    assert [(panel.title, [*panel.curves]) for panel in found.panels] == [
        ("test loss, lr 0.1", ["fedavg", "mifa"]),
        ("test loss, lr 0.2", ["fedavg", "mifa"]),
    ]
    assert [*found.render_panels("svg")] == ["test-loss-lr-0-1", "test-loss-lr-0-2"]


def test_a_study_leaves_a_figure_of_its_own_runs_alone(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = Path("runs/study")  # where earlier studies were, too
    folder.mkdir()
    monkeypatch.setattr(CurveFigure, "render", lambda drawn, _: " ".join(row.run for row in drawn.rows).encode())
    write_study_figure(folder, [RunResult(folder, "completed", {"run": "mifa-1-0.1", "store": "fedsim.db"})], Figure())
    assert (folder / "figure.pdf").read_text() == "mifa-1-0.1"


def test_the_command_draws_the_runs_of_a_file_as_its_section_says(store: Store, tmp_path: Path) -> None:
    assert main(["figure", "s.yaml", "--out", "a.svg"]) == 0
    assert main(["figure", "s.yaml", "--x", "round", "--out", "b.pdf", "--each"]) == 0
    (tmp_path / "runs").rename("results")
    (tmp_path / "s.yaml").write_text(f"{SCENARIO}metrics: {{store: results/fedsim.db}}")
    assert main(["figure", "s.yaml", "--out", "a.png"]) == 0
    assert sorted(path.name for path in tmp_path.glob("[ab]*")) == [
        "a.png",
        "a.svg",
        "b-test-loss-lr-0-1.pdf",
        "b-test-loss-lr-0-2.pdf",
    ]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["s.yaml", "--y", "tset_loss"], "--y: these runs have no metric tset_loss; did you mean 'test_loss'?"),
        (["s.yaml", "--x", "bytes_down"], "--x: these runs have no metric bytes_down"),
        (["toy: mifa", "--x", "bytes_down"], "--x: these runs have no metric bytes_down"),
        (["s.yaml", "--panels", "client.rl"], "--panels: these runs' scenarios have no key client.rl; did you mean"),
        (["s.yaml", "--width", "wide"], "--width: must be column or text, got 'wide'"),
        (["s.yaml", "--out", "a.txt"], "--out a.txt: "),
        (["s.yaml", "toy: mifa"], "one scenario file"),
    ],
)
def test_what_cannot_be_drawn_is_said_in_a_line(
    store: Store, capsys: pytest.CaptureFixture[str], options: list[str], said: str
) -> None:
    assert main(["figure", *options]) == 2
    assert said in capsys.readouterr().err


def test_the_section_is_checked_and_changes_no_hash() -> None:
    mapping = {"name": "a", "rounds": 1, "data": {"dataset": "digits", "clients": 2}, "model": {"name": "linear"}}
    with pytest.raises(ScenarioError, match=r"figure\.x: 'vitual_s'.* 'virtual_s'"):
        from_dict({**mapping, "figure": {"x": "vitual_s"}})
    assert scenario_hash(from_dict({**mapping, "figure": {"x": "virtual_s"}})) == scenario_hash(from_dict(mapping))
