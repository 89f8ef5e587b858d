"""What the README says about its first comparison. `test_other_processors.py` repeats this test."""

import re

import pandas as pd
import pytest

import fedsim
from tests.docs.test_pages import ROOT, read_code_blocks

SCENARIO = ROOT / "scenarios" / "first-comparison.yaml"


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(1800)
def test_the_claims_of_the_readme_hold(tmp_path, quick_studies):
    study = fedsim.compare(SCENARIO, out=tmp_path / "study")
    _, fedvarp, fedstale, fedau, gossip = study.table.itertuples()
    assert study.table.test_accuracy_seeds.tolist() == [10] * 5
    (table,) = read_code_blocks(ROOT / "README.md", "text")
    shown = [float(mean) for mean in re.findall(r"([\d.]+) ±", table)]
    # Another processor may classify a few test examples differently.
    assert study.table.test_accuracy.tolist() == pytest.approx(shown, abs=0.002)
    margins = [float(row.rpartition("  ")[2]) for row in table.splitlines()[2:7]]
    assert margins == pytest.approx([*study.tuning.margins.values()], abs=0.002)

    variances = pd.read_csv(study.folder / "comparison.csv").sampling_variance_second_half
    assert (variances[[1, 3]] / variances[0]).tolist() == pytest.approx([1 / 3, 3], rel=0.1)

    for method in (fedvarp, fedstale, fedau):
        assert method.test_accuracy_difference_low < 0
    assert gossip.test_accuracy_difference_high < 0


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_the_guide_shows_what_explain_prints(tmp_path):
    explanation = fedsim.explain(ROOT / "scenarios/traces/fleet-log.yaml", "fedavg,fedvarp", 20, out=tmp_path / "out")
    (table,) = read_code_blocks(ROOT / "docs/how-to/fleet-logs.md", "text")
    shown, printed = ([float(number) for number in re.findall(r"-?0\.\d+", text)] for text in (table, str(explanation)))
    assert printed == pytest.approx(shown, abs=0.002)
    assert explanation.table["larger"].tolist() == ["", "timing"]
