"""Small scenarios for the GPU tests, and helpers that run them."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import numpy as np

import fedsim

OWN = Path(__file__).with_name("user_code.py")
IMAGES = {"dataset": "npz", "path": "images.npz", "clients": 3, "divide_by": 255, "normalise": "channel"}
TEXT = {"dataset": "text", "path": "text.txt", "window": 6, "clients": 3}
NUMBERS = {"dataset": "npz", "path": "numbers.npz", "clients": 3}
BASE = {
    "name": "gpu",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 8, "partition": {"kind": "dirichlet", "alpha": 1.0}},
    "model": {"name": "mlp", "hidden": [16]},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.05},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "strategy": {"name": "fedavg"},
    "evaluate": {"every": 3},
    "engine": {"kind": "serial", "nodes": 2},
}


def ref(name: str) -> str:
    """Return the plugin reference of a name in user_code.py."""
    return f"{OWN}:{name}"


def own(name: str, **options: Any) -> dict[str, Any]:
    """Return the `model` section of a module in user_code.py."""
    return {"name": ref(name), **options}


def scenario(client: dict[str, Any] | None = None, **sections: Any) -> dict[str, Any]:
    """Return `BASE` with other sections; `client` is merged into its section, and None removes a key."""
    work = {key: value for key, value in (BASE["client"] | (client or {})).items() if value is not None}
    return BASE | sections | {"client": work}


def run(source: Any, device: str | None = "cuda", **overrides: Any) -> dict[str, Any]:
    """Run a scenario in a new folder below the working directory, and return its summary."""
    chosen = {} if device is None else {"engine__device": device}
    done = fedsim.run(source, out=Path(tempfile.mkdtemp(dir=".")) / "run", **chosen, **overrides)
    assert done.status == "completed"
    return dict(done.summary)


def parameters(summary: dict[str, Any]) -> np.ndarray:
    """Return the final parameters of a run as one vector."""
    with np.load(Path(summary["folder"]) / "params.npz") as arrays:
        return np.concatenate([arrays[name].ravel() for name in arrays.files])
