"""What a simulation needs besides the ClientApp: the model as a PyTorch module, and data to test it on."""

import numpy as np
import torch
from app.regression.task import CLIENTS, FEATURES, load_data


def model():
    """Return a module whose `state_dict` has the app's arrays."""
    return torch.nn.Linear(FEATURES, 1, bias=False)


def data():
    """Return each client's examples, and all of them as the test set."""
    clients = [load_data(client) for client in range(CLIENTS)]
    x, y = map(np.concatenate, zip(*clients, strict=True))
    return {"x": x, "y": y, "client": np.repeat(np.arange(CLIENTS), len(x) // CLIENTS), "x_test": x, "y_test": y}
