"""A comparison says how gossip differs from the entries that have a server."""

import pytest
import yaml

from fedsim.cli import main
from tests.gossip.test_pipeline import DIGITS


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize("start", ["independent", pytest.param("common", marks=pytest.mark.full)])
def test_tables_name_the_other_start_and_the_mean_model(start, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    peers = {"name": "peers", "strategy": {"name": "gossip", "initialisation": start}}
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(DIGITS | {"compare": ["fedavg", peers]}))
    assert main(["compare", "s.yaml", "--seeds", "1", "--parallel", "1", "--out", "out"]) == 0
    for text in (capsys.readouterr().out, (tmp_path / "out/table.md").read_text()):
        words = " ".join(text.split())
        assert "mean model" in words
        assert ("initial model" in words) == (start == "independent")
