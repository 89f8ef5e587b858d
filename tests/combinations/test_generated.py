"""Cross the features at random. A scenario is rejected before training, or it runs and has all the `properties`.

The gate checks the first cases, and `./check --full` all of them. The report of a failure lists the features.
"""

import random
import re
from dataclasses import fields

import pytest

from fedsim.core import FedsimError
from fedsim.scenario import Scenario
from tests.combinations.cases import draw_case, draw_gossip_case, run, validate, write_data
from tests.combinations.gossip_messages import check_gossip_bytes_are_those_of_the_arrays
from tests.combinations.properties import CHECKS

NUM_GATE_CASES, NUM_CASES = 7, 300
CASES = [pytest.param(n, marks=pytest.mark.slow if n < NUM_GATE_CASES else pytest.mark.full) for n in range(NUM_CASES)]
FIRST_GOSSIP_CASE = 1000
CASES += [pytest.param(FIRST_GOSSIP_CASE + n, marks=pytest.mark.slow if n < 2 else pytest.mark.full) for n in range(48)]
NAMES_A_KEY = re.compile(rf"\b({'|'.join(field.name for field in fields(Scenario))})[.:]")


@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize("number", CASES)
def test_a_combination_is_rejected_or_right(number, tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    write_data(tmp_path)
    case = draw_case(number) if number < FIRST_GOSSIP_CASE else draw_gossip_case(number)
    request.node.add_report_section("call", "case", repr(case))
    rejection, _ = validate(case.scenario)
    trained = []
    try:
        whole = run(case.scenario, "whole", callbacks=lambda round, metrics: trained.append(round))
    except FedsimError as error:
        if any(trained) or error.exit_code != 2 or not NAMES_A_KEY.search(str(error)):
            raise
        return
    assert (rejection, whole.status) == (None, "completed")
    for check, share in (CHECKS | {check_gossip_bytes_are_those_of_the_arrays: 1}).items():
        generator = random.Random(f"{number} {check.__name__}")
        if generator.random() < share:
            if "processes" in check.__name__:
                request.getfixturevalue("quick_hosts")
            check(case, whole, generator)
