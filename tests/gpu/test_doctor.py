"""`fedsim doctor` finds a GPU that computes wrongly, and calls no simulated device real."""

import re
import subprocess
from functools import partial
from itertools import count

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from fedsim.cli import main
from fedsim.clients.kernels.step_hooks.models import ModuleModel
from fedsim.study.inspection.doctor import machine, sites, trials
from fedsim.study.inspection.doctor.models import is_dropout_right
from fedsim.study.inspection.doctor.speed import Speed

PRODUCTS = ("mm", "bmm", "addmm", "baddbmm", "baddbmm_", "convolution")


class Fault(TorchDispatchMode):
    """Scales the results of some operations on the GPU by 1 + error. The error grows by `drift` with each call."""

    def __init__(self, operations, error, drift):
        super().__init__()
        self.operations, self.errors = operations, count(error, drift)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if func.overloadpacket.__name__ in self.operations and result.is_cuda:
            result.mul_(1 + next(self.errors))
        return result


def train_with_fault(fault, device):
    trials.measure_speed = lambda device: Speed(1.0, 1.0)
    if device == "cpu":
        return trials.train_on_device(device)
    with Fault(*fault):
        return trials.train_on_device(device)


@pytest.mark.simulated
@pytest.mark.parametrize(
    ("fault", "failing"),
    [
        pytest.param((["convolution"], 0.01, 0), ["CNN", "BatchNorm"], id="wrong convolutions", marks=pytest.mark.full),
        pytest.param(
            (PRODUCTS, 0.01, 0),
            [name for name in trials.TRIALS if name != "dropout"],
            id="wrong products",
            marks=pytest.mark.full,
        ),
        pytest.param((["convolution"], 0, 1e-8), ["CNN", "BatchNorm"], id="not repeatable", marks=pytest.mark.full),
        pytest.param((PRODUCTS, 2e-7, 0), [], id="other rounding", marks=pytest.mark.full),
    ],
)
def test_a_faulty_device_with_the_name_of_a_real_one(fault, failing, monkeypatch, capsys):
    monkeypatch.setenv("SIMULATED_CUDA_NAME", "NVIDIA H100")
    monkeypatch.setattr(sites, "train_on_device", partial(train_with_fault, fault))
    monkeypatch.setattr(sites.LocalSite, "list_engines", lambda *_: [])
    code = main(["doctor", "--device", "cuda"])
    report = capsys.readouterr().out
    on_cpu, on_gpu = report.split("\nGPU, ")
    assert "FAIL" not in on_cpu
    # The reference of dropout has the same fault, so that trial can show it only if it uses another kernel.
    found = re.findall(r"FAIL +(\w+) +(\w+) kernel", on_gpu)
    assert [name for name, kernel in found if (name, kernel) != ("dropout", "vmap")] == failing, report
    assert code == bool(failing)
    assert report.count("H100") == report.count('simulated "NVIDIA H100"') == 2
    assert not re.search(r"\breal\b", report)


def test_the_lstm_trial_finds_frozen_weights_in_the_backward_pass(monkeypatch):
    predict_frozen = ModuleModel.predict_frozen

    def leave_frozen_weights(model, params, *arguments):
        result = predict_frozen(model, params, *arguments)
        for weight, frozen in list(zip(model.weights, model._split(params), strict=True))[2:6]:
            memory, weight.data = weight.data, weight.data.clone()
            memory.copy_(frozen)
        return result

    reference = trials.train("LSTM", {"kind": "serial", "device": "cpu"})
    monkeypatch.setattr(ModuleModel, "predict_frozen", leave_frozen_weights)
    result = trials.train("LSTM", {"kind": "serial", "device": "cuda"})
    assert result.measure_difference(reference) > 3 * trials.TOLERANCE


def test_a_wrong_gradient_of_dropout_is_found():
    assert is_dropout_right("cuda")
    with Fault(["native_dropout_backward"], 0.01, 0):
        assert not is_dropout_right("cuda")


@pytest.mark.full
@pytest.mark.ray
def test_a_sound_device_passes_on_all_engines(capsys):
    assert main(["doctor", "--device", "cuda"]) == 0
    report = capsys.readouterr().out
    assert re.search(r"on cuda\n +ok +processes .*\n +ok +ray ", report)
    assert ("a real GPU" in report) == (torch.version.cuda is not None)


@pytest.mark.simulated
@pytest.mark.parametrize(
    ("build", "answer", "version"),
    [
        ("13.0", "*type = 2; return 0;", "12.4"),
        ("13.0", "*type = 1; return 0;", None),
        ("13.0", "return 1;", None),
        ("13.0", None, None),
        (None, "*type = 2; return 0;", None),
    ],
    ids=["GPU memory", "host memory", "unknown memory", "no driver", "CPU build"],
)
def test_only_the_driver_can_confirm_a_gpu(build, answer, version, tmp_path, monkeypatch):
    mock = tmp_path / "driver.so"
    if answer is not None:
        source = f"int cuPointerGetAttribute(unsigned *type, int what, unsigned long long address) {{ {answer} }}"
        source += "int cuDriverGetVersion(int *version) { *version = 12040; return 0; }"
        subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", mock], input=source, text=True, check=True)
    monkeypatch.setattr(machine, "DRIVER_LIBRARY", str(mock))
    monkeypatch.setattr(torch.version, "cuda", build)
    assert machine.confirm_real_gpu() == version
