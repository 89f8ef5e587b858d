"""`fedsim figure`: curves over rounds, time or bytes, configured in the scenario or by options."""

import re
from pathlib import Path

import pytest

from fedsim.analysis.views.curves import MetricCurvesFigure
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
    run_id = f"{strategy}-{seed}-{lr}"
    text = f"client: {{lr: {lr}}}\nstrategy: {{name: {strategy}}}\nseed: {seed}\n"
    events: list[Event] = [
        started(run_id, name=f"toy: {strategy}", strategy=strategy, seed=seed, rounds=2, scenario=text)
    ]
    events += [Evaluated(run=run_id, round=r, values={"test_loss": seed * 4 / 2**r}) for r in range(3)]
    return events + [
        RoundDone(run=run_id, round=r, values={"bytes_up": 20 * r - 10, "virtual_s": r / 2}) for r in (1, 2)
    ]


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s.yaml").write_text(SCENARIO)
    found = Store("runs/fedsim.db")
    for strategy in ("fedavg", "mifa"):
        found.write([event for seed in (1, 3) for lr in (0.1, 0.2) for event in run(strategy, seed, lr)])
    return found


def test_byte_axis_is_cumulative_and_time_axis_is_not(store: Store) -> None:
    rows = tuple(row for row in store.runs() if "0.1" in row.run)
    for x, places in (("bytes_up", [0, 10, 40]), ("virtual_s", [0, 0.5, 1]), ("round", [0, 1, 2])):
        (panel,) = MetricCurvesFigure(store, rows, Figure(x=x, y=("test_loss",))).panels
        assert [*panel.curves] == ["FedAvg", "MIFA"]
        assert panel.curves["MIFA"].rounds.tolist() == places
        assert panel.curves["MIFA"].mean.tolist() == [8, 4, 2]


def test_panels_option_draws_one_panel_per_value(store: Store) -> None:
    found = MetricCurvesFigure(store, tuple(store.runs()), Figure(panels="client.lr"))
    assert [(panel.title, [*panel.curves]) for panel in found.panels] == [
        ("test loss, lr 0.1", ["FedAvg", "MIFA"]),
        ("test loss, lr 0.2", ["FedAvg", "MIFA"]),
    ]
    assert [*found.name_panels()] == ["test-loss-lr-0-1", "test-loss-lr-0-2"]


def test_figure_command_follows_the_scenario_section(store: Store, tmp_path: Path) -> None:
    assert main(["figure", "s.yaml", "--out", "a.svg"]) == 0
    assert main(["figure", "s.yaml", "--x", "round", "--out", "b.pdf", "--each"]) == 0
    (tmp_path / "runs").rename("results")
    (tmp_path / "s.yaml").write_text(f"{SCENARIO}metrics: {{store: results/fedsim.db}}")
    assert main(["figure", "s.yaml", "--out", "a.png"]) == 0
    assert sorted(path.name for path in tmp_path.glob("[ab]*")) == [
        "a.caption.txt",
        "a.png",
        "a.svg",
        "b-test-loss-lr-0-1.caption.txt",
        "b-test-loss-lr-0-1.pdf",
        "b-test-loss-lr-0-2.caption.txt",
        "b-test-loss-lr-0-2.pdf",
    ]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["s.yaml", "--y", "tset_loss"], "--y: .*tset_loss.*'test_loss'"),
        (["s.yaml", "--x", "bytes_down"], "--x: .*bytes_down"),
        (["toy: mifa", "--x", "bytes_down"], "--x: .*bytes_down"),
        (["s.yaml", "--panels", "client.rl"], "--panels: .*client.rl.*client.lr"),
        (["s.yaml", "--width", "wide"], "--width: .*'wide'"),
        (["s.yaml", "--out", "a.txt"], "--out a.txt: "),
        (["s.yaml", "toy: mifa"], "one scenario file"),
    ],
)
def test_invalid_figure_options_are_rejected(
    store: Store, capsys: pytest.CaptureFixture[str], options: list[str], expected: str
) -> None:
    assert main(["figure", *options]) == 2
    assert re.search(expected, capsys.readouterr().err)


def test_figure_section_is_validated_and_not_hashed() -> None:
    mapping = {"name": "a", "rounds": 1, "data": {"dataset": "digits", "clients": 2}, "model": {"name": "linear"}}
    with pytest.raises(ScenarioError, match=r"figure\.x: 'vitual_s'.* 'virtual_s'"):
        from_dict({**mapping, "figure": {"x": "vitual_s"}})
    assert scenario_hash(from_dict({**mapping, "figure": {"x": "virtual_s"}})) == scenario_hash(from_dict(mapping))
