"""The short runs that test a device, and how their results are judged. A trial is an ordinary run of a scenario."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.engine.run.temporary_folder import temporary_run_folder
from fedsim.run_folder.formats.models import read_params
from fedsim.study.inspection.doctor.machine import confirm_real_gpu
from fedsim.study.inspection.doctor.processes import attempt
from fedsim.study.inspection.doctor.report import Outcome, describe_error
from fedsim.study.inspection.doctor.speed import Speed, measure_speed

TOLERANCE = 1e-4
"""The largest difference from the reference in a parameter or the test loss. Rounding causes about 1e-7."""

# The runs are short and the models shallow, because training amplifies differences in rounding.
BASE: dict[str, Any] = {
    "name": "doctor",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 8, "partition": {"kind": "dirichlet", "alpha": 1.0}},
    "model": {"name": "mlp", "hidden": [16]},
    # The default budget depends on how many hosts share a GPU.
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1, "lane_bytes": 64 << 20},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "evaluate": {"every": 4},
}
_MODELS = "fedsim.study.inspection.doctor.models"
LAYER_TRIALS: dict[str, dict[str, Any]] = {
    # FedNTD swaps the weights between a forward pass and its backward pass. A mistake shows only if they differ enough.
    "LSTM": {"model": f"{_MODELS}:Lstm", "strategy": "fedntd", "client": {"local_steps": 5, "lr": 0.5}, "rounds": 1},
    "attention": {"model": f"{_MODELS}:Attention", "rounds": 2},
    "dropout": {"model": f"{_MODELS}:dropout", "rounds": 2},
    "BatchNorm": {"model": f"{_MODELS}:batch_norm", "rounds": 2},
}
"""The trials whose models may rightly train one client at a time."""
TRIALS: dict[str, dict[str, Any]] = {
    "FedAvg": {"strategy": {"name": "fedavg"}},
    "FedVARP": {"strategy": {"name": "fedvarp"}},
    "FedStale": {"strategy": {"name": "fedstale", "beta": 0.5}},
    "FedAU": {"strategy": {"name": "fedau"}},
    "gossip": {"strategy": {"name": "gossip", "preset": "churn"}},
    "CNN": {"strategy": {"name": "fedavg"}, "model": {"name": "cnn", "channels": [8, 16], "dense": [16]}},
    **LAYER_TRIALS,
}
ENGINE_TRIAL = "FedVARP"
RANDOM_TRIAL = "dropout"
"""Each kind of device draws other masks, so this trial's reference trains on the tested device."""
# The other LSTM moves its weights in each pass, so the kernel `graphs` must decline it.
_STEADY_LSTM = {"a plain LSTM": {"model": {"name": f"{_MODELS}:Lstm", "flattens": False}, "rounds": 2}}
GRAPH_TRIALS = ("CNN", *_STEADY_LSTM, "attention", "dropout", "BatchNorm")


@dataclass(frozen=True)
class Trained:
    """The end of a trial. `training` describes the kernel."""

    params: npt.NDArray[np.float32]
    test_loss: float
    training: str

    def measure_difference(self, other: Trained, *, with_loss: bool = True) -> float:
        """Return the largest difference between two results, which is NaN if either has a NaN."""
        loss = self.test_loss - other.test_loss if with_loss else 0.0
        return float(np.abs(np.append(self.params - other.params, loss)).max())


Result = Trained | str
"""The end of a trial, or its error."""


@dataclass(frozen=True)
class DeviceResults:
    """Two results of each trial on one device. `driver` is the result of `confirm_real_gpu`.

    `graphs` has, for a GPU, the results of that kernel and of the sequential one.
    """

    trials: dict[str, tuple[Result, Result]]
    graphs: dict[str, tuple[Result, Result]]
    driver: str | None
    random_reference: Result
    speed: Speed | str


def train(name: str, engine: Mapping[str, Any], **client: Any) -> Result:
    """Run one trial in a temporary folder."""
    from fedsim.engine.run.run import execute_run
    from fedsim.scenario import from_dict

    trial = (TRIALS | _STEADY_LSTM)[name]
    client = BASE["client"] | trial.get("client", {}) | client
    # TF32 rounds more than the tolerance allows.
    scenario = BASE | trial | {"engine": {"nodes": 2, "tf32": False, **engine}, "client": client}
    try:
        with temporary_run_folder("fedsim-doctor-") as folder:
            run = execute_run(from_dict(scenario), out=folder)
            parts = [tensor.ravel() for tensor in read_params(run.folder).values()]
    except Exception as error:
        return describe_error(error)
    return Trained(np.concatenate(parts), run.final["test_loss"], run.summary["engine"]["training"])


def train_references() -> dict[str, Result]:
    """Run each trial on the CPU with PyTorch's autograd, one client at a time."""
    return {name: _train_reference(name, "cpu") for name in TRIALS if name != RANDOM_TRIAL}


def _train_reference(name: str, device: str) -> Result:
    return train(name, {"kind": "serial", "device": device}, kernel="torch", lane=1)


def _train_random_reference(device: str) -> Result:
    from fedsim.study.inspection.doctor.models import is_dropout_right

    if not is_dropout_right(device):
        return "PyTorch's dropout gives wrong values or gradients on this device"
    return _train_reference(RANDOM_TRIAL, device)


def train_on_device(device: str) -> DeviceResults:
    """Run each trial twice, with the kernel that a user's run would get, and time a CNN."""
    from fedsim.clients.gpu import require_cuda, translate_gpu_errors
    from fedsim.clients.kernels.native.library import describe_library

    driver = None
    if device == "cuda":
        require_cuda()
        with translate_gpu_errors():
            driver = confirm_real_gpu()
    engine = {"kind": "serial", "device": device}
    trials = {}
    for name in TRIALS:
        # Under `auto`, PyTorch would silently replace a native library that computes wrongly.
        kernel = "native" if name == "CNN" and device == "cpu" and describe_library() else "auto"
        trials[name] = train(name, engine, kernel=kernel), train(name, engine, kernel=kernel)
    graphs = {
        name: (train(name, engine, kernel="graphs"), _train_reference(name, device))
        for name in (GRAPH_TRIALS if device == "cuda" else ())
    }
    reference = attempt(lambda: _train_random_reference(device))
    return DeviceResults(trials, graphs, driver, reference, attempt(lambda: measure_speed(device)))


def judge_trial(first: Result, second: Result, reference: Result, *, may_loop: bool = False) -> tuple[Outcome, str]:
    """Compare a trial with its repetition and with the reference."""
    if isinstance(first, str):
        return Outcome.FAILED, first
    if isinstance(second, str):
        return Outcome.FAILED, f"the repetition failed: {second}"
    if isinstance(reference, str):
        return Outcome.FAILED, f"the reference failed: {reference}"
    error = first.measure_difference(reference)
    change = first.measure_difference(second)
    kernel = first.training.partition(",")[0]
    repetition = f"a repetition differs by {change:.0e}" if change else "repeats bit for bit"
    text = f"{kernel} kernel; {error:.0e} from the reference; {repetition}"
    # The other models get the plain loop only if their kernel failed the run's own comparison with `torch.optim`.
    if kernel == "sequential" and not may_loop:
        return Outcome.FAILED, f"{text}; the faster kernel was rejected: {first.training.partition('(')[2][:-1]}"
    return Outcome.OK if error <= TOLERANCE and not change else Outcome.FAILED, text


def judge_graphs(results: Mapping[str, tuple[Result, Result]]) -> tuple[Outcome, str]:
    """Require that each trial has used graphs, and has the bits of the sequential kernel."""
    for name, (replayed, eager) in results.items():
        if isinstance(replayed, str) or isinstance(eager, str):
            return Outcome.FAILED, f"{name}: {replayed if isinstance(replayed, str) else eager}"
        if not replayed.training.startswith("graphs"):
            return Outcome.FAILED, f"{name}: {replayed.training}"
        if difference := replayed.measure_difference(eager):
            return Outcome.FAILED, f"{name} differs from the sequential kernel by {difference:.0e}"
    return Outcome.OK, f"the bits of the sequential kernel, with {', '.join(results)}"


def judge_engine(result: Result, serial: list[Result]) -> tuple[Outcome, str]:
    """Compare an engine's result with those of the serial engine on each kind of device that its hosts may have had."""
    if isinstance(result, str):
        return Outcome.FAILED, result
    # The driver may evaluate, on a processor of another kind.
    differences = [result.measure_difference(other, with_loss=False) for other in serial if isinstance(other, Trained)]
    if not differences:
        return Outcome.FAILED, "it ran, but there is no result of the serial engine to compare with"
    if min(differences) == 0:
        return Outcome.OK, "equals the serial engine bit for bit"
    if len(serial) > 1 and min(differences) <= TOLERANCE:
        return Outcome.OK, f"{min(differences):.0e} from the serial engine, on devices of several kinds"
    return Outcome.FAILED, f"differs from the serial engine by {min(differences):.0e}"
