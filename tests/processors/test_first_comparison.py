"""What the manual says about its first comparison. `test_other_processors.py` repeats this test."""

import re

import pandas as pd
import pytest

import fedsim
from tests.docs.test_pages import ROOT, read_code_blocks

SCENARIO = ROOT / "scenarios" / "first-comparison.yaml"


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(1800)
def test_the_claims_of_the_page_hold(tmp_path, quick_studies):
    study = fedsim.compare(SCENARIO, out=tmp_path / "study")
    assert study.table.test_accuracy_seeds.tolist() == [10] * 8
    (table,) = read_code_blocks(ROOT / "docs/start/first-comparison.md", "text")
    rows = [re.split(r"  +", row.strip()) for row in table.splitlines()[2:10]]
    # Another processor may classify a few test examples differently.
    assert study.table.test_accuracy.tolist() == pytest.approx([float(row[1]) for row in rows], abs=0.002)
    printed = " ".join(str(study).split())
    margins = {
        row[0]: (margin, float(row[-1]))
        for row, margin in zip(rows, study.tuning.margins.values(), strict=True)
        if row[-1] != "collapsed"
    }
    assert {row[0] for row in rows} - margins.keys() == {*re.findall(r"(\S+) collapsed or diverged", printed)}
    assert all(margin == pytest.approx(shown, abs=0.002) for margin, shown in margins.values()), margins

    variances = pd.read_csv(study.folder / "comparison.csv").sampling_variance_second_half
    assert (variances[[3, 5]] / variances[0]).tolist() == pytest.approx([1 / 3, 3], rel=0.1)
    better = r"FedAvg with Muon \S+ and FedStale-recent with Muon \S+ are better than FedAvg"
    verdict = rf"{better}, and Gossip \S+ is worse than FedAvg. No other method is"
    assert re.search(verdict, printed)
