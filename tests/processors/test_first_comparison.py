"""What the README says about its first comparison. `test_other_processors.py` repeats this test."""

import re

import pytest

import fedsim
from fedsim.analysis.tuning import describe_verdict
from tests.docs.test_pages import ROOT, read_code_blocks

SCENARIO = ROOT / "scenarios" / "first-comparison.yaml"


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(1800)
def test_the_claims_of_the_readme_hold(tmp_path, quick_studies):
    study = fedsim.compare(SCENARIO, out=tmp_path / "study")
    fedavg, fedvarp, fedstale, fedau, gossip = study.table.itertuples()
    assert study.table.test_accuracy_seeds.tolist() == [10] * 5
    table, _ = read_code_blocks(ROOT / "README.md", "text")
    shown = [float(mean) for mean in re.findall(r"([\d.]+) ±", table)]
    # Another processor may classify a few test examples differently.
    assert study.table.test_accuracy.tolist() == pytest.approx(shown, abs=0.002)
    verdicts = [row.rpartition("  ")[2] for row in table.splitlines()[2:]]
    assert verdicts == [describe_verdict(study.tuning, label) for label in study.table.index]

    for storing in (fedvarp, fedstale):
        assert 0.35 < storing.sampling_variance / fedavg.sampling_variance < 0.65
    assert fedau.sampling_variance > 2 * fedavg.sampling_variance
    assert gossip.sampling_variance_seeds == 0

    assert fedstale.test_accuracy_difference_low > 0
    for tied in (fedvarp, fedau, gossip):
        assert tied.test_accuracy_difference_low < 0 < tied.test_accuracy_difference_high
    assert 0.06 < gossip.test_accuracy - gossip.node_accuracy_mean < 0.1

    for method in (fedavg, fedvarp, fedstale, fedau):
        assert study.tuning.choices[method.Index] == {"client.lr": 0.2, "strategy.server_lr": 1}


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_the_readme_shows_what_explain_prints(tmp_path):
    explanation = fedsim.explain(ROOT / "scenarios/traces/fleet-log.yaml", "fedavg,fedvarp", 20, out=tmp_path / "out")
    _, table = read_code_blocks(ROOT / "README.md", "text")
    shown, printed = ([float(number) for number in re.findall(r"-?0\.\d+", text)] for text in (table, str(explanation)))
    assert printed == pytest.approx(shown, abs=0.002)
    assert explanation.table["larger"].tolist() == ["", "timing"]
