"""Claims that compare a run with a published number: at a round, at its best, or in rounds to a target."""

import csv

import pytest
import torch

import fedsim
from fedsim.analysis.cards.claims import check_claim_against_round_count
from fedsim.analysis.results.paired_statistics import RoundsToTarget
from fedsim.core import ScenarioError
from fedsim.models.lenet import LeNet
from fedsim.scenario.paper_claim import Claim
from fedsim.study.cards.reproduce import load_paper_reproduction_card, reproduce

# Each round multiplies the distance to the optimum by 0.5 in `slow`, and by -1.5 in `unstable`.
CARD = """\
name: printed
rounds: 4
data: {dataset: quadratic, centers: [[0.0], [0.0]]}
model: {name: point, init: [1.0]}
client: {local_steps: 1, lr: 0.5}
compare:
  - {name: slow, strategy: {name: fedavg}}
  - {name: unstable, client.lr: 2.5}
evaluate: {every: 1}
card:
  title: Printed numbers
  source: {paper: none}
  seeds: 2
  target: {metric: distance, value: 0.2}
  published:
    - {of: slow, metric: distance, at: 2, value: 0.25, where: here}
    - {of: slow, metric: rounds_to_target, value: 3, where: here}
  claims:
    - {says: round 2, metric: distance, of: slow, at: 2, within: 0.25, by: 0.001}
    - {says: the end, metric: distance, of: slow, within: 0.25, by: 0.001}
    - {says: the best, metric: distance, of: unstable, at: best, within: 1.5, by: 0.001}
    - {says: the last round, metric: distance, of: slow, at: 4, below: 1}
    - {says: soon, metric: rounds_to_target, of: slow, below: 4}
    - {says: sooner, metric: rounds_to_target, of: slow, below: 2}
    - {says: never, metric: rounds_to_target, of: unstable, below: 3}
    - {says: both in round 1, metric: distance, of: slow, at: 1, below: unstable, by: 0.99}
  hours: {full: 0.01, quick: 0.01}
  quick: {rounds: 2}
"""


@pytest.mark.usefixtures("quick_studies")
@pytest.mark.slow
def test_claims_use_the_round_that_they_name(tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.analysis.cards.files.render_panels_png", lambda *_: b"")
    (tmp_path / "card.yaml").write_text(CARD)
    result = reproduce(str(tmp_path / "card.yaml"), out=tmp_path / "out", parallel=1)
    verdicts = [one.verdict for one in result.claim_results]
    # A difference between two methods that is the same on all seeds cannot be tested.
    assert verdicts == ["holds", "fails", "holds", "holds", "holds", "fails", "fails", "undecided"]
    assert result.claim_results[-1].difference.mean == pytest.approx(0.5 - 1.5)
    at_round, rounds = result.published_numbers_table.rows
    assert (at_round[1], float(at_round[3].split()[0])) == ("distance in round 2", 0.25)
    assert rounds[2:4] == ("3", "3, 3")


@pytest.mark.parametrize(
    ("side", "reached", "verdict"),
    [
        ("below", [RoundsToTarget(40), RoundsToTarget(41), RoundsToTarget(42, censored=True)], "undecided"),
        ("above", [RoundsToTarget(90), RoundsToTarget(91), RoundsToTarget(92, censored=True)], "holds"),
        ("above", [RoundsToTarget(40), RoundsToTarget(41), RoundsToTarget(42, censored=True)], "undecided"),
        # The target may have been reached in any of the 50 rounds since the last evaluation.
        ("above", [RoundsToTarget(100, evaluation_interval=50)] * 3, "undecided"),
    ],
)
def test_a_lower_bound_on_the_rounds_cannot_show_that_fewer_are_enough(side, reached, verdict):
    claim = Claim(says="x", metric="rounds_to_target", of="a", **{side: 87})
    assert check_claim_against_round_count(claim, reached).verdict == verdict


@pytest.mark.parametrize(
    ("old", "new", "key"),
    [
        ("of: slow, below: 4", "of: slow, at: 2, below: 4", "card.claims.4.at"),
        ("at: best", "at: 0", "card.claims.2.at"),
        ("at: 4,", "at: 9,", "card.claims.3.at"),
        ("{every: 1}", "{every: 2}", "card.claims.7.at"),
        ("{every: 1}", "{every: 3}", "card.published.0.at"),
        ("client.lr: 2.5}", "client.lr: 2.5, evaluate.every: 2}", "card.claims.7.at"),
        ("distance, of: unstable, at: best", "cohort_size, of: unstable, at: best", "card.claims.2.at"),
        ("  target: {metric: distance, value: 0.2}\n", "", "card.published.1.metric"),
    ],
)
def test_claim_about_a_value_that_is_never_measured_is_rejected(tmp_path, old, new, key):
    assert old in CARD
    (tmp_path / "card.yaml").write_text(CARD.replace(old, new))
    with pytest.raises(ScenarioError) as raised:
        load_paper_reproduction_card(str(tmp_path / "card.yaml"))
    assert key in [problem.key for problem in raised.value.problems]


@pytest.mark.parametrize("options", [{"quick": True}, {"overrides": ["rounds=2"]}])
def test_shortened_card_may_end_before_the_round_of_a_claim(tmp_path, options):
    (tmp_path / "card.yaml").write_text(CARD)
    assert load_paper_reproduction_card(str(tmp_path / "card.yaml"), **options).rounds == 2


def test_lenet_without_padding_has_the_size_of_niid_bench():
    module = LeNet(padded=False).build_module((1, 28, 28), 10)
    assert sum(parameter.numel() for parameter in module.parameters()) == 44_426
    assert LeNet(padded=False).build_module((1, 16, 16), 10)(torch.zeros(2, 1, 16, 16)).shape == (2, 10)


@pytest.mark.slow
def test_dropout_changes_training_reproducibly_and_is_off_in_evaluation(tmp_path):
    def train(name, dropout, rate=0.1):
        model = {"name": "mlp_dropout", "hidden": [8], "dropout": dropout}
        scenario = {"name": "d", "rounds": 2, "data": {"dataset": "digits", "clients": 3}, "model": model}
        fedsim.run(scenario | {"client": {"local_steps": 2, "lr": rate, "kernel": "native"}}, out=tmp_path / name)
        with (tmp_path / name / "rounds.csv").open() as file:
            return [*csv.DictReader(file)][-1]["test_loss"]

    assert train("a", 0.5) == train("b", 0.5) != train("c", 0.0)
    assert train("d", 0.5, rate=0.0) == train("e", 0.0, rate=0.0)
