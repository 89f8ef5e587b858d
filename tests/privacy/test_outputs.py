"""The plan, the terminal, the report and figures show epsilon with its meaning."""

import json
from pathlib import Path

import pandas as pd
import pytest
import yaml

import fedsim
from fedsim.cli import main
from tests.combinations.cases import change
from tests.privacy.conftest import DIGITS, private


@pytest.mark.full
def test_comparisons_show_epsilon_after_their_other_columns(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    for name, delta in (("open", None), ("private", 1e-5)):
        entries = ["fedavg", {"name": "noisier", "privacy": {"noise": 8.0}}]
        keys = private("local", delta=delta) | {"name": name, "rounds": 2, "compare": entries}
        Path("s.yaml").write_text(yaml.safe_dump(change(DIGITS, keys)))
        assert main(f"compare s.yaml --seeds 1 --parallel 1 --target test_accuracy=0.1 --out {name}".split()) == 0
    spent = sorted(json.loads(path.read_text())["privacy"]["epsilon"] for path in Path("private").rglob("summary.json"))
    for name in ("comparison.csv", "table.csv"):
        before, after = (pd.read_csv(Path(folder, name)) for folder in ("open", "private"))
        # The sampling variance and the verdicts follow epsilon.
        earlier = [name for name in before if not (name.startswith("sampling_variance") or name.endswith("_unbeaten"))]
        assert list(after)[: len(earlier)] == earlier
        assert list(after["dp_epsilon"]) == pytest.approx(spent[::-1])
    files = [Path("private", name).read_text() for name in ("comparison.html", "table.tex", "table.md")]
    for output in (capfd.readouterr().out, *files):
        for text in ("epsilon", "1e-05", "one client", *(f"{epsilon:.3g}" for epsilon in spent)):
            assert text in output
    assert "the variance assumes independent participation" in files[-1]
    assert files[-1].startswith(Path("open/table.md").read_text().splitlines()[0])


@pytest.mark.full
@pytest.mark.parametrize(("kind", "best"), [("local", [False, True]), ("central", [False, False])])
def test_only_comparable_epsilons_have_a_best(tmp_path, monkeypatch, kind, best):
    monkeypatch.chdir(tmp_path)
    entries = ["fedavg", {"name": "noisier"} | private(kind, noise=8.0)]
    # A difference that is the same for every seed has no t-test.
    keys = private("local") | {"rounds": 4, "participation": {"kind": "uniform", "size": 2}, "compare": entries}
    Path("s.yaml").write_text(yaml.safe_dump(change(DIGITS, keys)))
    assert main(["compare", "s.yaml", "--seeds", "4", "--parallel", "1", "--out", "study"]) == 0
    assert list(pd.read_csv("study/table.csv")["dp_epsilon_best"]) == best


def test_a_table_appends_epsilon_without_ranking_it(run):
    plain, protected = run(DIGITS, {"rounds": 1}), run(DIGITS, private("local") | {"rounds": 1, "name": "private"})
    table = fedsim.table(["run0", "run1"], rows=["name"], columns=[], rank=True, percent=True)
    assert list(table.columns.unique("metric")) == ["test_accuracy", "rank", "dp_epsilon"]
    assert table["dp_epsilon", "mean"].dropna().to_dict() == {"private": protected.summary["privacy"]["epsilon"]}
    assert table["test_accuracy", "mean"]["trace"] == 100 * plain.summary["final"]["test_accuracy"]
    assert sorted(table["rank", "mean"]) == [1, 2]
    assert "1e-05" in str(table.attrs["notes"])


def test_a_table_notes_mixed_accountants_and_what_is_not_covered(run):
    run(DIGITS, private("local") | {"rounds": 1})
    keys = {"rounds": 1, "name": "tight", "participation.probabilities": {"law": "label_dirichlet", "mean": 0.8}}
    run(DIGITS, private("local", accountant="pld") | keys)
    alone, both = (fedsim.table(runs, rows=["name"], columns=[]) for runs in (["run0"], ["run0", "run1"]))
    for text in ("pld, rdp", "participation.probabilities"):
        assert text in str(both.attrs["notes"])
        assert text not in str(alone.attrs["notes"])


@pytest.mark.full
def test_every_output_shows_epsilon(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    keys = {"data.clients": 10, "participation.probabilities": [k / 10 for k in range(1, 11)]}
    Path("s.yaml").write_text(yaml.safe_dump(change(DIGITS, keys | private("local"))))
    outputs = []
    for command in ("plan s.yaml --probe-rounds 0", "run s.yaml"):
        assert main(command.split()) == 0
        outputs.append("".join(capfd.readouterr()))
    (summary,) = Path("runs").glob("*/summary.json")
    final = json.loads(summary.read_text())["final"]
    assert final["dp_epsilon_by_tenth.10"] == final["dp_epsilon"]
    for output, by_rate in zip(outputs, ("p_i", "by availability decile"), strict=True):
        for text in (f"{final['dp_epsilon']:.6g}", f"{final['dp_epsilon_mean']:.6g}", "one client", "1e-05", by_rate):
            assert text in output
    assert main(["report", "trace", "--out", "report.html"]) == 0
    for text in ("largest epsilon", "mean epsilon", "one client", "1e-05", "p_i"):
        assert text in Path("report.html").read_text()
    assert main(["figure", "trace", "--x", "dp_epsilon", "--out", "figure.png"]) == 0
