"""Correction state is sent as a difference, so that compression slows convergence but does not bias it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from tests.clients.fakes import full_except

SCENARIO: dict[str, Any] = {
    "name": "changes",
    "seed": 1,
    "rounds": 100,
    "data": {"dataset": "quadratic", "centers": [[0.0, 2.0], [4.0, -2.0]], "curvature": [1.0, 3.0]},
    "model": {"name": "point", "init": [1.0, 1.0]},
    "client": {"local_steps": 2, "lr": 0.1},
    "engine": {"kind": "serial"},
}
CORRECTIONS = {"scaffold": {}, "amplified_scaffold": {"period": 2}, "fedadmm": {}}


@pytest.mark.parametrize("codec", [{"codec": "topk", "k": 1}, {"codec": "randk", "k": 1, "feedback": "ef14"}])
@pytest.mark.parametrize("correction", full_except(CORRECTIONS, "scaffold"))
@pytest.mark.slow
def test_a_compressed_correction_converges_to_the_optimum(
    correction: str, codec: dict[str, Any], tmp_path: Path
) -> None:
    strategy = {"name": "fedavg", "correction": {"name": correction, **CORRECTIONS[correction]}}
    run = fedsim.run({**SCENARIO, "strategy": strategy, "uplink": codec}, out=tmp_path / "run")
    with np.load(run.folder / "params.npz") as params:
        assert params["point"].tolist() == pytest.approx([3.0, -1.0], abs=1e-3)


CUSTOM_CODEC = '''
from dataclasses import dataclass
import numpy as np
from fedsim.compression import Codec

@dataclass(frozen=True, kw_only=True)
class AllOrNothing(Codec):
    """Sends twice the vector or zeros, each with probability 1/2."""

    unbiased = True

    def compress(self, vector, generator):
        return vector * np.float32(2 * (generator.random() < 0.5))

    def count_bytes(self, size):
        return 4 * size
'''


def test_a_correction_rejects_an_unbiased_codec_without_a_variance_bound(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(CUSTOM_CODEC)
    coded = {**SCENARIO, "rounds": 1, "uplink": {"codec": f"{tmp_path / 'own.py'}:AllOrNothing"}}
    fedsim.run(coded, out=tmp_path / "plain")
    with pytest.raises(ScenarioError, match=r"uplink\.codec: .*variance"):
        fedsim.run({**coded, "strategy": {"name": "scaffold"}}, out=tmp_path / "run")
