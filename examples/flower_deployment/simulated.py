"""What a simulation needs besides the ClientApp: the model as a PyTorch module, and data to test it on."""

import runpy
from pathlib import Path

import numpy as np
import torch

TASK = runpy.run_path(str(Path(__file__).parent / "app" / "regression" / "task.py"))


def model():
    """Return a module whose `state_dict` has the app's arrays."""
    return torch.nn.Linear(TASK["FEATURES"], 1, bias=False)


def data():
    """Return each client's examples, and all of them as the test set."""
    clients = [TASK["load_data"](client) for client in range(TASK["CLIENTS"])]
    x, y = map(np.concatenate, zip(*clients, strict=True))
    owners = np.repeat(np.arange(len(clients)), [len(targets) for _, targets in clients])
    return {"x": x, "y": y, "client": owners, "x_test": x, "y_test": y}
