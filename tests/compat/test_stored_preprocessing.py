"""Runs and studies of release 0.11 keep their rows and their scaling."""

import pytest

import fedsim

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]


def test_a_resumed_run_says_that_held_out_clients_shaped_its_scaling(unpack, caplog):
    unpack("0.11")
    fedsim.resume("runs/held-out-users", rounds=9)
    assert "held-out clients" in caplog.text
