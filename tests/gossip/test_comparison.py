"""A comparison says how gossip differs from the entries that have a server, and when it does not mix."""

import pytest
import yaml
from playwright.sync_api import expect

import fedsim
from fedsim.analysis.results.facts import ZERO_GAP
from fedsim.cli import main
from fedsim.store.database import Store
from tests.gossip.test_churn import CHURN
from tests.gossip.test_pipeline import DIGITS
from tests.service.conftest import listening
from tests.service.test_page import BUSY_MS, browser, tab  # noqa: F401


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize("start", ["independent", pytest.param("common", marks=pytest.mark.full)])
def test_tables_name_the_other_start_and_the_mean_model(start, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    peers = {"name": "peers", "strategy": {"name": "gossip", "initialisation": start}}
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(DIGITS | {"compare": ["fedavg", peers]}))
    assert main(["compare", "s.yaml", "--seeds", "1", "--parallel", "1", "--out", "out", "--details"]) == 0
    for text in (capsys.readouterr().out, (tmp_path / "out/table.md").read_text()):
        words = " ".join(text.split())
        assert "mean model" in words
        assert ("initial model" in words) == (start == "independent")


APART = CHURN | {"rounds": 3, "strategy": "gossip", "participation": {"kind": "schedule", "cohorts": [[0, 2, 4]] * 3}}


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_tables_name_the_entry_whose_clients_are_isolated(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    entries = {
        "ring": {"preset": "plain"},
        "drawn": {"preset": "churn", "topology": {"degree": 2}},
        "mail": {"asynchronous": {}},
    }
    compare = [{"name": "gossip", "label": label, **options} for label, options in entries.items()]
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(APART | {"compare": compare, "devices": None}))
    assert main(["compare", "s.yaml", "--seeds", "1", "--parallel", "1", "--out", "out"]) == 0
    for text in (capsys.readouterr().out, (tmp_path / "out/table.md").read_text()):
        words = " ".join(text.split())
        assert "ring: strategy.topology: on average, 100%" in words
        assert words.count("received no model") == 1


@pytest.mark.slow
@pytest.mark.parametrize("x", ["round", "client.lr"])
@pytest.mark.parametrize("is_zero", [True, False])
def test_figure_explains_a_gap_of_zero(x, is_zero, run):
    scenario = APART if is_zero else APART | {"participation": {"kind": "full"}}
    for lr in (0.1, 0.2):
        run(scenario, {"client.lr": lr})
    figure = fedsim.figure("fedsim.db", x=x, y="spectral_gap")
    assert (ZERO_GAP in figure.get_label().lower()) == is_zero


@pytest.mark.slow
@pytest.mark.browser
def test_dashboard_explains_a_gap_of_zero(run, tab, tmp_path):  # noqa: F811
    run(APART)
    page, _ = tab
    with Store(tmp_path / "fedsim.db") as store, listening(store) as address:
        (row,) = store.runs()
        for view in ("?y=spectral_gap", f"runs/{row.run}", f"compare?run={row.run}&metric=spectral_gap"):
            page.goto(f"{address}/#/{view}")
            expect(page.locator(".hint", has_text=ZERO_GAP.replace("`", "")).first).to_be_visible(timeout=BUSY_MS)
            page.goto("about:blank")
