"""Small personalized scenarios, and helpers that run them from files and compare their models."""

import tempfile
from pathlib import Path

import numpy as np
import yaml

import fedsim

USER_CODE = Path(__file__).with_name("user_code.py")
METHODS = ("local", "fedper", "lg", "fedrep", "fedbn", "fedbabu", "ditto", "apfl", "pfedme")
DIGITS = {
    "name": "personal",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 6, "partition": {"kind": "dirichlet", "alpha": 1.0}},
    "model": {"name": "mlp", "hidden": [6]},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "schedule", "cohorts": [[0, 1, 2, 3], [1, 4], [0, 1, 3]]},
    "evaluate": {"every": 100},
    "engine": {"kind": "serial", "nodes": 2},
}
"""Client 5 never takes part."""


def ref(name):
    return f"{USER_CODE}:{name}"


NORMALIZED = {"name": ref("Net"), "norm": True, "dropout": 0.2}


def digits(method=None, client=None, **sections):
    """Return `DIGITS` with other sections. `method` is a name or a `personal:` section, and `client` is merged."""
    personal = {"personal": {"method": method} if isinstance(method, str) else method} if method else {}
    model = {"model": NORMALIZED} if method == "fedbn" else {}
    return DIGITS | model | personal | sections | {"client": DIGITS["client"] | (client or {})}


def run_file(folder, scenario, **options):
    """Write a scenario to a file in a new subfolder, and run it."""
    place = Path(tempfile.mkdtemp(dir=folder))
    (place / "scenario.yaml").write_text(yaml.safe_dump(scenario))
    return fedsim.run(place / "scenario.yaml", out=place / "run", **options)


def flatten(model):
    return np.concatenate([np.ravel(model[name]).astype(np.float64) for name in sorted(model)])


def read_global_model(run):
    with np.load(run.folder / "params.npz") as arrays:
        return dict(arrays)


def read_client_models(run):
    """Return the models of all clients, (N, d + b)."""
    return np.stack([flatten(run.client_params(client)) for client in range(run.summary["clients"])])


def read_metric(run, name):
    return run.rounds[run.rounds.metric == name].value.tolist()


def assert_identical_models(run, other):
    assert run.summary["params_sha256"] == other.summary["params_sha256"]
    np.testing.assert_array_equal(read_client_models(run), read_client_models(other))
