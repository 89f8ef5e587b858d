"""Compare the references `centralized` and `local` with plain PyTorch loops, on the flights of `examples/flights`.

    python -m benchmarks.flights FOLDER

FOLDER holds `flights.csv`, and the comparison of `flights.yaml` in `study/`. The loops use nothing of fedsim, and train
the same network on the same inputs: one for all aircraft, and one for each. Each holds out the latest fifth of its
training rows, and trains until their error has not fallen for 50 epochs. It then trains on all rows for the best number
of epochs. Of two optimizers, the one with the lower held-out error counts. Scores are the mean over the aircraft that
the study sampled. A reference passes if its error is at most 5% above the loop's.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

import numpy as np
import pandas as pd
import torch
from torch import nn

import fedsim

OPTIMIZERS = {"Adam": partial(torch.optim.Adam, lr=0.003), "SGD": partial(torch.optim.SGD, lr=0.03, momentum=0.9)}
BATCH_SIZE = 256
PATIENCE = 50
MAX_EPOCHS = 500
TOLERANCE = 0.05

Optimizer = Callable[..., torch.optim.Optimizer]


class Flights:
    """The features and the standardized air times, in the order of departure."""

    def __init__(self, path: Path) -> None:
        self.table = table = pd.read_csv(path, parse_dates=["departure"])
        self.is_training = (table.departure < "2013-11-01").to_numpy()
        numbers = table[["distance", "hour", "winter"]]
        numbers = (numbers - numbers[self.is_training].mean()) / numbers[self.is_training].std()
        features = pd.concat([pd.get_dummies(table[["origin", "dest"]]), numbers], axis=1)
        self.x = torch.tensor(features.to_numpy(np.float32))
        self.minutes = table.air_time[self.is_training].std()
        air_time = (table.air_time - table.air_time[self.is_training].mean()) / self.minutes
        self.y = torch.tensor(air_time.to_numpy(np.float32))

    def train(self, rows: np.ndarray, create_optimizer: Optimizer) -> Iterator[nn.Module]:
        """Yield the model after each epoch."""
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(self.x.shape[1], 32), nn.ReLU(), nn.Linear(32, 1), nn.Flatten(0))
        optimizer = create_optimizer(model.parameters())
        x, y = self.x[rows], self.y[rows]
        for _ in range(MAX_EPOCHS):
            for batch in torch.randperm(len(rows)).tensor_split(-(-len(rows) // BATCH_SIZE)):
                optimizer.zero_grad()
                nn.functional.mse_loss(model(x[batch]), y[batch]).backward()
                optimizer.step()
            yield model

    @torch.no_grad()
    def measure_error(self, model: nn.Module, rows: np.ndarray) -> float:
        """Return the mean absolute error in minutes."""
        return float((model(self.x[rows]) - self.y[rows]).abs().mean()) * self.minutes

    def choose_epochs(self, rows: np.ndarray, optimizer: Optimizer) -> tuple[int, float]:
        """Return the best number of epochs, and its error on the held-out rows."""
        if len(rows) < 5:
            return MAX_EPOCHS, np.nan
        fitted, held_out = np.split(rows, [len(rows) - len(rows) // 5])
        errors = []
        for model in self.train(fitted, optimizer):
            errors.append(self.measure_error(model, held_out))
            if len(errors) - np.argmin(errors) > PATIENCE:
                break
        return int(np.argmin(errors)) + 1, min(errors)

    def fit(self, datasets: Sequence[np.ndarray]) -> list[nn.Module]:
        """Return a model for each set of rows."""
        trials = {name: [self.choose_epochs(rows, one) for rows in datasets] for name, one in OPTIMIZERS.items()}
        best = min(trials, key=lambda name: np.nanmean([error for _, error in trials[name]]))
        print(f"{best}, for a median of {np.median([epochs for epochs, _ in trials[best]]):.0f} epochs")
        lengths = zip(datasets, trials[best], strict=True)
        return [next(islice(self.train(rows, OPTIMIZERS[best]), epochs - 1, None)) for rows, (epochs, _) in lengths]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    folder = parser.parse_args().folder
    torch.set_num_threads(1)
    flights = Flights(folder / "flights.csv")
    rows = flights.table.groupby("aircraft").indices
    training = {name: own[flights.is_training[own]] for name, own in rows.items()}
    tests = {name: own[~flights.is_training[own]] for name, own in rows.items()}
    names = [name for name in rows if len(training[name]) and len(tests[name])]
    (central,) = flights.fit([np.flatnonzero(flights.is_training)])
    models = {"centralized": [central] * len(names), "local": flights.fit([training[name] for name in names])}

    clients = [fedsim.open_run(run).clients for run in sorted(folder.glob("study/local-seed*"))]
    samples = [one.name[one.personal_mae.notna()] for one in clients]
    scores = fedsim.table(folder / "study", metric="personal_mae_mean")["personal_mae_mean", "mean"]
    passes = True
    for entry, own in models.items():
        errors = pd.Series(
            [flights.measure_error(model, tests[name]) for name, model in zip(names, own, strict=True)], names
        )
        plain = np.mean([errors[sample].mean() for sample in samples])
        score = scores[entry.capitalize()]
        print(f"{entry}: fedsim {score:.2f} min, plain loop {plain:.2f} min ({score / plain - 1:+.1%})")
        passes &= score <= (1 + TOLERANCE) * plain
    raise SystemExit(0 if passes else 1)


if __name__ == "__main__":
    main()
