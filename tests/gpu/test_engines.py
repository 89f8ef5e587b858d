"""`engine.device` on each engine."""

import pytest
import torch

from tests.gpu.scenarios import own, run, scenario

DROPOUT = {"model": own("dropout"), "strategy": {"name": "fedstale"}}


@pytest.mark.parametrize("engine", [{"kind": "auto"}, {"kind": "processes"}, {"kind": "auto", "hosts": 2}], ids=str)
def test_every_local_engine_equals_the_serial_one(engine):
    serial, other = run(scenario(**DROPOUT)), run(scenario(**DROPOUT, engine=engine | {"nodes": 2}))
    assert "on cuda" in other["engine"]["training"]
    assert other["params_sha256"] == serial["params_sha256"]
    assert other["machine"]["device"] == serial["machine"]["device"] == torch.cuda.get_device_name()
