"""The clients' own models are evaluated on the GPU, with the same results as on the CPU."""

import pytest

import fedsim
from tests.personal.test_evaluation import CODE, CUSTOM, EVERYTHING, LOCAL_BUFFERS, SCENARIO

LAST_SEEN = {"evaluate": {"every": 5, "clients": "all", "last_seen": True}}
FULL = pytest.mark.full


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(EVERYTHING | {"rounds": 2}, id="fedper"),
        pytest.param(SCENARIO | LOCAL_BUFFERS | LAST_SEEN, id="local buffers", marks=FULL),
        pytest.param(SCENARIO | CUSTOM | LAST_SEEN, id="custom work", marks=FULL),
    ],
)
def test_personal_metrics_match_the_cpu(scenario, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "custom.py").write_text(CODE)
    cpu, gpu = (fedsim.run(scenario, engine__device=device, out=device).final for device in ("cpu", "cuda"))
    for name in ("personal_accuracy_mean", "last_seen_accuracy_mean"):
        assert gpu[name] == pytest.approx(cpu[name], abs=0.01)  # Rounding may flip a prediction.
