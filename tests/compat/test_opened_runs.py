"""The runs of every release open, list their clients, and branch."""

from pathlib import Path

import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.study.inspection.verify import verify
from tests.compat.test_stored_runs import VERSIONS
from tests.compat.write_files import MORE_ROUNDS
from tests.research.conftest import snapshot

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", VERSIONS)
def test_stored_runs_list_their_clients_and_stay_unchanged(release, unpack):
    before = snapshot(unpack(release))
    folders = [path.parent for path in Path("runs").glob("*/rounds.csv")]
    assert folders
    for run in map(fedsim.open_run, folders):
        assert len(run.clients) == run.summary["clients"], run
        assert run.clients.participations.sum() == read_rounds_csv(run.folder).cohort_size.sum(), run
        if "personal_accuracy_mean" in run.final:
            assert run.clients.personal_accuracy.mean() == pytest.approx(run.final["personal_accuracy_mean"]), run
    assert fedsim.open_run("runs/exact").load_model().state_dict()
    assert snapshot(Path.cwd()) == before


@pytest.mark.parametrize("release", [VERSIONS[0], *(pytest.param(one, marks=pytest.mark.full) for one in VERSIONS[1:])])
def test_a_stored_run_branches_as_it_resumes(release, unpack):
    unpack(release)
    child = fedsim.branch("runs/exact", rounds=MORE_ROUNDS, out="child")
    assert child.summary["params_sha256"] == fedsim.resume("runs/exact", rounds=MORE_ROUNDS).summary["params_sha256"]
    assert verify("child").differences == ()
