"""The local methods give the CPU's results on a GPU, and work on a pretrained model."""

import numpy as np
import pytest

from tests.gpu.scenarios import own, parameters, run, scenario
from tests.models.pretrained import save_model, write_table

pytestmark = [pytest.mark.filterwarnings("ignore::UserWarning"), pytest.mark.full]

EVALUATED = {"evaluate": {"clients": "all"}}
CASES = {
    "moon": scenario({"objective": "moon", "sam_rho": 0.05}, participation="full"),
    "moon with batch norm": scenario({"objective": "moon"}, model=own("norm"), strategy="fedacg"),
    "fedlc": scenario({"objective": "fedlc"}, strategy="qfedavg"),
    "fedrs": scenario({"objective": "fedrs"}, strategy="fedcm", personal="fedper"),
    "fedntd": scenario({"objective": "fedntd"}, personal="per_fedavg", **EVALUATED),
    # FedDecorr divides by the spread of nearly dead features, which magnifies the native kernel's other rounding.
    "feddecorr": scenario({"objective": "feddecorr", "kernel": "torch"}, strategy="fedavg"),
    "fedproto": scenario(strategy="fedavg", personal={"method": "fedproto", "over": "stored"}, **EVALUATED),
}


@pytest.mark.parametrize("case", CASES)
def test_local_methods_agree_with_the_cpu(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cpu, gpu = (run(CASES[case], device) for device in ("cpu", "cuda"))
    np.testing.assert_allclose(parameters(gpu), parameters(cpu), atol=1e-4)
    for metric in {"test_loss", "personal_accuracy_mean"} & cpu["final"].keys():
        assert gpu["final"][metric] == pytest.approx(cpu["final"][metric], rel=1e-3)


def test_local_methods_change_a_pretrained_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_table("train.jsonl", 30, 0)
    data = {"dataset": "table", "path": "train.jsonl", "client": "author", "text": "review", "label": "stars"}
    model = {"name": "huggingface", "path": save_model("bert", "base"), "head": "sequence_classification"}
    plain = scenario(data=data, model=model | {"lora": {"targets": "all-linear"}}, participation="full")
    changes = [{"strategy": name} for name in ("fedavg", "moon", "fedlc", "feddecorr", "fedsam", "qfedavg")]
    changes.append({"strategy": "fedavg", "personal": "per_fedavg"})
    models = [parameters(run(plain | change, "cuda")) for change in changes]
    assert all(1e-6 < np.abs(model - models[0]).max() < 10 for model in models[1:])
    final = run(plain | {"strategy": "fedavg", "personal": "fedproto", **EVALUATED}, "cuda")["final"]
    assert 0 < final["personal_accuracy_mean"] <= 1
