"""Record what each stored run in the working folder predicts, using whichever fedsim is importable."""

import json
import lzma
import sys
from pathlib import Path

import numpy as np
import torch

import fedsim
from fedsim.core import ScenarioError

EXAMPLES = 3
TOKENS = 8
PREDICTED_ROWS = 12


def list_runs():
    """Return the folders of all runs with a model, those of studies and branches included."""
    return sorted(path.parent for path in Path().rglob(".run.json") if (path.parent / "params.npz").exists())


def draw_inputs(shape, is_tokens):
    generator = np.random.RandomState(0)  # Unlike `default_rng`, it draws the same numbers in every NumPy.
    if is_tokens:
        return generator.randint(1, 6, (EXAMPLES, TOKENS))
    return generator.uniform(0, 1, (EXAMPLES, *shape)).astype(np.float32)


def compute_outputs(run, inputs):
    """Return the module's outputs, or the parameters of a quadratic's model, which takes no input."""
    module = run.load_model()
    if inputs is None:
        return torch.cat([tensor.flatten() for tensor in module.state_dict().values()]).tolist()
    with torch.no_grad():
        output = module(torch.from_numpy(draw_inputs(inputs["shape"], inputs["tokens"])))
    return getattr(output, "logits", output).flatten()[:64].tolist()


def predict_raw_data(run, inputs):
    """Return the first predictions for the run's own table or for drawn arrays. None if `predict` refuses them."""
    data = json.loads((run.folder / ".run.json").read_text())["scenario"]["data"]
    raw = data["path"] if data["dataset"] == "table" else inputs and draw_inputs(inputs["shape"], inputs["tokens"])
    try:
        frame = run.predict(raw)
    except ScenarioError:
        return None
    return frame.filter(regex="^prediction|^probability_").head(PREDICTED_ROWS).to_dict("list")


def describe(folder):
    run = fedsim.open_run(folder)
    record = run._read_model({}).record
    data = json.loads((folder / ".run.json").read_text())["scenario"]["data"]
    inputs = {"shape": record["model"]["input_shape"], "tokens": record["model"]["tokens"]}
    if data["dataset"] == "quadratic":
        inputs = None
    return {
        "inputs": inputs,
        "preprocessing": {key: record[key] for key in ("classes", "mean", "std", "divide_by", "features", "clients")},
        "outputs": compute_outputs(run, inputs),
        "predicted": predict_raw_data(run, inputs),
    }


if __name__ == "__main__":
    records = {str(folder): describe(folder) for folder in list_runs()}
    Path(sys.argv[1]).write_bytes(lzma.compress(json.dumps(records).encode()))
