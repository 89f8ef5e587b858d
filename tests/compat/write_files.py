"""Write runs, studies and other stored files into the working folder, using whichever fedsim is importable.

`freeze.py` runs this script with the code of a release. It must therefore work with every release: add a new case
under the first release that supports it.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import yaml

ROUNDS, MORE_ROUNDS = 4, 6
"""A stored run has `ROUNDS` rounds. `expected/` holds what the release itself computes for `MORE_ROUNDS`."""

BASE: dict[str, Any] = {
    "seed": 3,
    "rounds": ROUNDS,
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
    "evaluate": {"every": 2},
    "checkpoint": {"every": 2},
    "engine": {"kind": "serial", "nodes": 2},
}
# One parameter and powers of two: no sum is rounded, so the results are bitwise identical on every processor.
EXACT: dict[str, Any] = {
    "data": {"dataset": "quadratic", "centers": [[1.0], [2.0], [4.0], [-3.0]]},
    "model": {"name": "point", "init": [0.0]},
    "client": {"local_steps": 1, "lr": 0.5},
}
TOY = BASE | EXACT
NORMED = {"model": {"name": "./net.py:Net", "buffers": "local"}}
BUFFERED = {"server": {"kind": "buffered", "buffer": 2}, "devices": {"steps_per_s": [1, 2, 4, 8]}}
ROLORA = {"rank": 2, "targets": ["body"], "train": ["head"], "method": "rolora"}
IMAGES = BASE | {"data": {"dataset": "npz", "path": "data/images.npz", "clients": 4, "divide_by": 4}}
CNN = IMAGES | {"model": {"name": "cnn", "channels": [8, 16], "dense": []}}
MOMENTUM = {"client": BASE["client"] | {"momentum": 0.9, "weight_decay": 0.01}}
DP_SGD = {"privacy": {"kind": "dp_sgd", "clip": 1.0, "noise": 0.5, "delta": 1e-3}}
CROWD = {"data": {"dataset": "digits", "clients": 12}, "participation": {"kind": "full"}}
NATIVE = BASE["client"] | {"kernel": "native"}
LATE_MAIL = {"interval": [1, 3], "buffer": 2, "delay": {"kind": "uniform", "high": 3}, "loss": 0.1}
PEERS = BASE | {"model": {"name": "mlp", "hidden": [8]}}
GOSSIP = {"name": "gossip", "preset": "corrected"}
UNEQUAL = {"data": {"dataset": "digits", "clients": 8, "partition": {"kind": "dirichlet", "alpha": 0.3}}}
FLEET = {
    "hospitals": {"size": 2, "participation": {"kind": "full"}, "devices": {"steps_per_s": 8}},
    "phones": {"devices": {"steps_per_s": 1}, "client": {"local_steps": 3}},
}
PARTIAL = {"devices": {"steps_per_s": [1, 2, 4, 8], "deadline_s": 1.5, "late": "partial"}}
TWO = {"participation": {"kind": "uniform", "size": 2}}
TURNOVER = {"groups": {"early": {"size": 2, "leaves_at": 3}, "late": {"size": 2, "joins_at": 3}, "others": {}}}
SENSORS = BASE | {"data": {"dataset": "npz", "path": "data/sensors.npz", "clients": 4, "normalise": "channel"}}
TOKENS = BASE | {"data": {"dataset": "npz", "path": "data/tokens.npz", "clients": 4}}
TRACE = {"kind": "trace", "file": "trace.csv", "round_s": 60}
METERS = {"dataset": "table", "path": "data/meters.csv", "client": "meter", "time": "time", "label": "load"}
WINDOWS = METERS | {"window": 4, "features": ["load"], "normalise": "client", "scale_label": True}
FORECAST = BASE | {"model": {"name": "lstm", "hidden": 4}}
STRETCHES = {"participation": {"kind": "markov", "probabilities": 0.5, "activation": 0.1}}
DATED = BASE | {
    "data": {"dataset": "digits", "clients": 12},  # Each of the log's four devices has copies.
    "participation": {"kind": "trace", "file": "dated.csv", "round_s": 7200, "assign": "random", "dropouts": True},
    "devices": {"steps_per_s": 0.01, "up_bytes_per_s": 0.5},
    "evaluate": {"every": 2, "clients": "all"},
}
ESTIMATING = {"name": "fedstale", "probabilities": "estimated"}
SITES = {"dataset": "table", "path": "data/table.csv", "label": "y", "client": "site"}
TEXTS = BASE | {"data": {"dataset": "./texts.py:load", "clients": 4}}
PLAYED = {"kind": "trace", "file": "played.csv", "round_s": 3600, "columns": {"duration": "minutes_online"}}
WEIGHTED = {"task": {"loss": {"kind": "./own.py:WeightedLoss"}}}
PATIENTS = {"dataset": "table", "path": "data/patients.csv", "client": "site", "features": ["a", "b"]}
HOSPITALS = BASE | {"data": PATIENTS | {"label": "ill"}}
KINDS = BASE | {"data": PATIENTS | {"label": "kind"}}
SIGMOID = {"model": {"name": "./scales.py:Sigmoid"}, "task": {"loss": "torch.nn:BCELoss"}}
LOG_SOFTMAX = {"model": {"name": "./scales.py:LogSoftmax"}, "task": {"loss": "torch.nn:NLLLoss"}}
POISSON = {"model": {"name": "linear-regression"}, "task": {"loss": "torch.nn:PoissonNLLLoss"}}
DECAY = {"client": BASE["client"] | {"lr_decay": 0.5}}
RARE = BASE | {"participation": {"kind": "bernoulli", "probabilities": [0.9, 0.5, 0.5, 0.1]}}
ORDERS = {"dataset": "table", "path": "data/orders.csv", "clients": 4, "label": "late", "features": ["a", "b"]}
SHOPS = {"dataset": "table", "label": "größe", "client": "shop"}
DAYS = {"kind": "trace", "file": "days.csv", "round_s": 3600, "time_format": "%d/%m/%Y"}
VISITS = {"dataset": "table", "path": "data/visits.csv", "clients": 4, "label": "ill", "features": ["a", "b"]}
RUNS: dict[str, dict[str, dict[str, Any]]] = {
    "0.1": {
        "exact": TOY | {"strategy": {"name": "fedstale", "beta": 0.5}},
        "adam": BASE | {"strategy": {"name": "fedau", "server_lr": 0.1, "server_optimizer": {"kind": "adam"}}},
        "devices": BASE | {"devices": {"steps_per_s": [1, 2, 4, 8]}, "strategy": {"name": "fedvarp"}},
        "probe": TOY | {"probe": {"every": 2, "draws": 8}, "strategy": {"name": "mifa"}},
        "stop": TOY | {"stop": {"metric": "update_norm", "patience": 50}, "participation": {"kind": "full"}},
        "edges": TOY | {"strategy": {"name": "gossip", "topology": {"kind": "edges", "path": "edges.txt"}}},
        "bytes": BASE | {"data": {"dataset": "npz", "path": "data/bytes.npz", "clients": 4}},
        "schedule": TOY | {"participation": {"kind": "schedule", "file": "schedule.npz"}},
    },
    "0.2": {
        "plugin": TOY | {"strategy": {"name": "./rule.py:Remembering"}},
        "module": BASE | {"model": {"name": "./net.py:Net", "buffers": "average"}, "strategy": {"name": "fedstale"}},
        "scaffold": BASE | {"strategy": {"name": "scaffold"}, "uplink": {"codec": "topk", "k": 0.1}},
        "fednova": TOY | {"strategy": {"name": "fednova"}, "client": {"local_steps": 3, "lr": 0.1, "proximal_mu": 0.5}},
    },
    "0.3": {
        "fedper": BASE | NORMED | {"personal": {"method": "fedper"}, "evaluate": {"every": 2, "clients": "all"}},
        "ditto": BASE | {"personal": {"method": "ditto"}, "strategy": {"name": "fedvarp"}},
        "head": BASE | {"model": {"name": "./late.py:Net", "buffers": "average"}, "personal": {"method": "fedper"}},
        "buffered": TOY | BUFFERED | {"strategy": {"name": "ca2fl"}},
        "own": TOY | {"strategy": {"name": "fedawe"}},
        "ef21": BASE | {"uplink": {"codec": "topk", "k": 0.1, "feedback": "ef21"}},
        "carry": BASE | NORMED | {"client": BASE["client"] | {"carry_batches": True}},
        "rolora": BASE | {"model": {"name": "./late.py:Net", "buffers": "average", "lora": ROLORA}},
        "loop": BASE | {"client": BASE["client"] | {"work": "./late.py:Loop"}},
        "table": BASE | {"data": SITES},
    },
    "0.4": {
        "stack": BASE | MOMENTUM | {"model": {"name": "mlp", "hidden": [128]}},
        "log-softmax": BASE | {"model": {"name": "./kernels.py:LogSoftmax"}},
        "dense": BASE | MOMENTUM | {"model": {"name": "./kernels.py:Dense"}},
        "vmap": BASE | CROWD | {"model": {"name": "./kernels.py:Mapped"}},
        "sequential": BASE | MOMENTUM | {"model": {"name": "mlp_dropout", "hidden": [16]}},
        "convolution": CNN | MOMENTUM,
        "strips": IMAGES | {"model": {"name": "cnn", "channels": [6], "kernel": 5, "dense": []}},
        "normed": IMAGES | {"model": {"name": "./kernels.py:Normed", "buffers": "average"}},
        "tuned": IMAGES | {"model": {"name": "./kernels.py:Residual", "buffers": "average"}},
        "features": IMAGES | {"model": {"name": "./kernels.py:Frozen"}},
        "dp-mlp": BASE | DP_SGD | {"model": {"name": "mlp", "hidden": [16]}},
        "dp-cnn": CNN | DP_SGD | {"client": BASE["client"] | {"batch_size": 72}},
    },
    "0.5": {
        "native-mlp": BASE | {"model": {"name": "mlp_dropout", "hidden": [16]}, "client": NATIVE},
        "native-cnn": CNN | {"client": NATIVE | {"augment": ["crop", "flip"]}, "strategy": {"name": "fedvarp"}},
        "native-clip": CNN | {"client": NATIVE | {"clip_norm": 0.05}, "strategy": {"name": "scaffold"}},
        "native-residual": IMAGES | {"model": {"name": "./kernels.py:Residual"}, "client": NATIVE | MOMENTUM["client"]},
        "native-moon": CNN | {"client": NATIVE, "strategy": {"name": "moon"}},
        "grouped": IMAGES | {"model": {"name": "./refused.py:Grouped"}},
        "shape-test": IMAGES | {"model": {"name": "./refused.py:Flexible"}},
        "one-example": BASE | {"client": BASE["client"] | {"batch_size": 1}, "model": {"name": "mlp", "hidden": [8]}},
    },
    "0.6": {
        "gossip": PEERS | {"strategy": GOSSIP},
        "asynchronous-gossip": PEERS | {"strategy": GOSSIP | {"asynchronous": LATE_MAIL}},
        "contacts": TOY | {"strategy": {"name": "gossip", "topology": {"kind": "edges", "path": "contacts.csv"}}},
        "weighted": BASE | UNEQUAL | {"strategy": {"name": "fedavg", "weights": "examples"}},
        "invited": BASE | UNEQUAL | {"devices": {"steps_per_s": 2, "invite": 2}, "strategy": {"name": "fedau"}},
        "deadline": BASE | {"devices": {"steps_per_s": [1, 2, 4, 8], "deadline_s": 1.5}},
        "matrix": TOY | {"participation": {"kind": "schedule", "file": "matrix.csv"}},
    },
    "0.7": {
        "fleet": BASE | UNEQUAL | {"groups": FLEET, "devices": {"deadline_s": 2.5, "late": "partial"}},
        "sampled-groups": BASE | UNEQUAL | {"groups": {"first": {"size": 4} | TWO, "second": TWO}},
        "turnover": BASE | UNEQUAL | TURNOVER | {"strategy": {"name": "fedvarp"}},
        "invited-groups": BASE | UNEQUAL | TURNOVER | TWO | {"devices": {"steps_per_s": 2, "invite": 2}},
        "absent-work": BASE | PARTIAL | {"strategy": {"name": "fedpbc"}},
        "churn": PEERS | UNEQUAL | TURNOVER | {"strategy": {"name": "gossip", "preset": "churn"}},
        "sensors": SENSORS | {"model": {"name": "./sequences.py:Sensors"}},
        "lstm": TOKENS | {"model": {"name": "./sequences.py:Tokens"}},
        "padded-gru": TOKENS | {"model": {"name": "embedding-gru", "vocabulary": 6, "hidden": 8, "outputs": "last"}},
    },
    "0.8": {
        "trace": TOY | {"participation": TRACE, "strategy": {"name": "fedau"}},
        "unix-trace": TOY | {"participation": TRACE | {"file": "unix.csv", "offset_s": 1_700_000_030}},
        "trace-gossip": PEERS | MOMENTUM | {"participation": TRACE, "strategy": {"name": "gossip", "preset": "rare"}},
        "windows": FORECAST | {"data": WINDOWS},
        "filled-windows": FORECAST | {"data": WINDOWS | {"features": ["load", "heat"], "missing": "impute"}},
        "stretches": PEERS | UNEQUAL | STRETCHES | {"strategy": {"name": "fedvarp"}},
    },
    "0.9": {
        "dated-log": DATED | {"strategy": ESTIMATING, "probe": {"every": 2, "draws": 4}},
        "dated-gossip": DATED | {"strategy": {"name": "gossip", "topology": {"kind": "ring"}}},
        "average": BASE | {"data": SITES, "server": {"average_rounds": 3}},
    },
    "0.10": {
        "text": TEXTS | {"model": {"name": "huggingface", "path": "./gpt2", "head": "causal_lm"}},
        "own-transformer": IMAGES | {"model": {"name": "./own.py:Transformer"}},
        "weighted-loss": BASE | WEIGHTED,
        "recent": BASE | {"strategy": {"name": "fedstale_recent"}},
        "minutes": TOY | {"participation": PLAYED},
        "ready": TOY | {"participation": TRACE | {"pace": "ready"}},
    },
    "0.11": {
        "pytorch-loss": KINDS | {"task": {"loss": {"kind": "torch.nn:CrossEntropyLoss", "label_smoothing": 0.1}}},
        "probabilities": HOSPITALS | SIGMOID,
        "log-probabilities": KINDS | LOG_SOFTMAX | {"strategy": {"name": "fedlc"}},
        "counts": BASE | POISSON | {"data": PATIENTS | {"label": "visits"}},
        "named-labels": BASE
        | {
            "data": PATIENTS | {"label": "outcome"},
            "task": {"loss": {"kind": "bce", "pos_weight": 2}, "metrics": ["f1_binary", "accuracy"]},
        },
        "unknown-labels": BASE
        | {
            "data": PATIENTS | {"label": ["ill", "old"], "missing": "impute"},
            "task": {"loss": "bce", "ignore_index": -1},
        },
        "held-out-users": BASE
        | {
            "data": PATIENTS | {"label": "ill", "normalise": "channel", "test_per_client": 0.2},
            "evaluate": {"every": 2, "clients": "all", "held_out": 0.25},
        },
        "focus": TOY | {"strategy": {"name": "focus"}, "client": {"local_steps": 1, "lr": 0.125}},
    },
    "0.12": {
        "plain-gossip": TOY | {"strategy": {"name": "gossip"}},
        "idle-peers": RARE | {"strategy": {"name": "gossip", "preset": "churn"}},
        "unbounded": TOY | {"strategy": ESTIMATING},
        "unbounded-fedavg": TOY | {"strategy": ESTIMATING | {"name": "fedavg"}},
        "unbounded-fedvarp": TOY | {"strategy": ESTIMATING | {"name": "fedvarp"}},
        "unbounded-fedsteer": BASE | {"strategy": ESTIMATING | {"name": "fedsteer"}},
        "decayed": BASE | DECAY | {"strategy": {"name": "fedstale"}},
        "decayed-mimic": BASE | DECAY | {"strategy": {"name": "mimic"}},
        "decayed-ace": BASE | DECAY | BUFFERED | {"strategy": {"name": "ace"}},
        "server-adam": BASE | {"strategy": {"name": "fedavg", "server_optimizer": "adam"}},
        "client-adam": BASE | {"client": {"local_steps": 2, "batch_size": 8, "optimizer": "adam"}},
        "unbuffered": TOY | {"strategy": {"name": "fedbuff"}},
        "tied": DATED | UNEQUAL | {"participation": DATED["participation"] | {"tie": 1}},
        "positive": BASE | {"data": PATIENTS | {"label": "outcome"}, "task": {"positive": "fraud", "score": "recall"}},
        "row-id": BASE | {"data": {key: value for key, value in ORDERS.items() if key != "features"}},
        "prices": BASE | {"data": ORDERS | {"label": "price"}},
        "cp1252": BASE | {"data": SHOPS | {"path": "data/cp1252.csv"}},
        "utf-16": BASE | {"data": SHOPS | {"path": "data/utf-16.csv"}},
        "days": TOY | {"participation": DAYS},
    },
    "0.13": {
        "muon": PEERS | {"strategy": {"name": "fedstale_recent", "server_optimizer": {"kind": "muon"}}},
        "nesterov": BASE | {"strategy": {"name": "fedavg", "server_optimizer": {"kind": "momentum", "nesterov": True}}},
        "data-seed": BASE | {"data_seed": 5},
        "ids": PEERS | {"data": VISITS | {"ids": ["ward_id"], "split_by": "random"}},
        "numeric-id": BASE | {"data": VISITS | {"features": ["a", "ward_id"], "normalise": "channel"}},
        "sorted-duration": BASE | {"data": VISITS},
        "codes": BASE | {"data": VISITS | {"missing_values": [0], "missing": "impute", "split_by": "random"}},
    },
}
"""Scenarios by the first release that supports them."""
REQUIRED_KEYS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "bytes": ("0.2", "data", {"divide_by": 1}),
    **dict.fromkeys(
        ("trace", "unix-trace", "trace-gossip", "ready"), ("0.13", "participation", {"columns": {"state": ""}})
    ),
    "named-labels": ("0.13", "task", {"positive": "fraud"}),
    "prices": ("0.13", "task", {"loss": "mse"}),
    "cp1252": ("0.13", "data", {"encoding": "cp1252"}),
    "utf-16": ("0.13", "data", {"encoding": "utf-16"}),
}
"""The first release that refuses a scenario as written, and the section and keys of its upgrade step."""
RETIRED = {"stop": "0.2", "unbuffered": "0.13"}
"""The first release that refuses a scenario with any keys."""
NUMBERED = {"dataset": "image_folder", "path": "data/numbered", "size": 4, "clients": 4}
CLINICS = {"dataset": "table", "path": "data/clinics.csv", "client": "site", "label": "ill", "missing": "impute"}
ADDED: dict[str, dict[str, dict[str, Any]]] = {
    "0.3": {"numbered-classes": BASE | {"data": NUMBERED}},
    "0.11": {
        "held-out-scaling": BASE
        | {
            "data": CLINICS | {"normalise": "channel", "test_per_client": 0.2},
            "evaluate": {"every": 2, "clients": "all", "held_out": 0.25},
        }
    },
}
"""The runs in `added.tar.xz`. Each shows a fault that only a later release corrected."""
# Without `engine`, so that each release uses its own default.
STUDY = {key: value for key, value in TOY.items() if key != "engine"} | {"devices": {"steps_per_s": 2}}
COMPARE = STUDY | {"compare": [{"name": "fedavg"}, {"name": "fedstale", "beta": 0.25}]}
SWEEP = STUDY | {"sweep": {"client.lr": [0.25, 0.5]}}
CARD = COMPARE | {
    "card": {
        "title": "A small card",
        "source": {"paper": "none"},
        "claims": [{"says": "The loss is finite", "metric": "test_loss", "of": "fedavg", "below": 100}],
        "seeds": 2,
        "hours": {"full": 1, "quick": 1},
        "quick": {"rounds": 2},
    }
}
TUNED_CARD = CARD | {
    "card": CARD["card"] | {"tune": {"grid": {"client.lr": [0.25, 0.5]}, "metric": "train_loss", "trials": {}}}
}
TUNED = {key: value for key, value in BASE.items() if key not in ("engine", "checkpoint")} | {
    "compare": ["fedavg", "fedau"],
}
DEPLOYED = {"fedstale": {"probabilities": "estimated", "beta": "auto"}, "fedvarp": {}}
"""The options of each rule that is deployed with Flower."""

RULE = '''"""A plugin whose state gains dataclasses that its first state does not have."""

from dataclasses import dataclass

import numpy as np

from fedsim.core import Cohort, LinearSum, Rule


@dataclass(frozen=True)
class Entry:
    cohort: Cohort
    update: np.ndarray


@dataclass(frozen=True, kw_only=True)
class Remembering(Rule):
    linear = False

    def start(self, params, population):
        return ()

    def ask(self, state, cohort):
        return {"sum": LinearSum(np.full(len(cohort), 0.25))}

    def step(self, state, cohort, sums):
        update = sums["sum"] + (0.5 * state[-1].update if state else 0.0)
        return (*state, Entry(cohort, update)), update
'''
NET = """from torch import nn


class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 4), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 10))
"""
LATE = """import torch
from torch import nn

from fedsim import LocalTrainingResult


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head, self.norm = nn.Linear(64, 4), nn.Linear(4, 10), nn.BatchNorm1d(4)

    def forward(self, x):
        return self.head(self.norm(self.body(x.flatten(1))))


class Loop:
    def train(self, module, batches, start, round, rng, state):
        optimizer = torch.optim.SGD(module.parameters(), lr=batches.lr / (1 + (state or 0)))
        for x, y in batches:
            loss = nn.functional.cross_entropy(module(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        return LocalTrainingResult(module, {"loss": loss.item()}, (state or 0) + 1)
"""
"""A model whose last declared layer is not its head, and a training loop with state."""
KERNELS = """from torch import nn


class LogSoftmax(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 4), nn.ReLU(), nn.Linear(4, 10), nn.LogSoftmax(1))


class Dense(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 4), nn.LayerNorm(4), nn.Tanh(), nn.Linear(4, 10))


class Mapped(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 4), nn.Softplus(), nn.Linear(4, 10))


class Normed(nn.Sequential):
    def __init__(self):
        layers = nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.2)
        super().__init__(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, 2))


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem, self.conv = nn.Conv2d(3, 8, 3), nn.Conv2d(8, 8, 3, padding=1)
        self.norm, self.head = nn.BatchNorm2d(8), nn.Linear(8, 2)

    def forward(self, x):
        x = self.stem(x).relu()
        return self.head((x + self.norm(self.conv(x))).relu().mean((2, 3)))


class Frozen(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Conv2d(3, 8, 5).requires_grad_(False), nn.MaxPool2d(4), nn.Flatten(), nn.Linear(72, 2))
"""
"""A model for each kernel that no built-in model reaches cheaply."""
REFUSED = """from torch import nn


class Grouped(nn.Sequential):
    def __init__(self):
        layers = nn.Conv2d(3, 6, 3, groups=3), nn.ReLU6(), nn.MaxPool2d(7)
        super().__init__(*layers, nn.Flatten(), nn.Linear(24, 2))


class Flexible(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv, self.head = nn.Conv2d(3, 8, 3), nn.Linear(8, 2)

    def forward(self, x):
        x = self.conv(x).relu()
        return self.head(x.mean((2, 3)) if x.dim() > 2 else x)
"""
"""Models that the native kernel of release 0.5 left to PyTorch."""
SEQUENCES = """from torch import nn


class Sensors(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(1, 2), nn.Conv1d(3, 4, 3), nn.MaxPool1d(2), nn.Flatten(), nn.Linear(12, 2))


class Tokens(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.lstm, self.head = nn.Embedding(6, 4), nn.LSTM(4, 8, batch_first=True), nn.Linear(8, 2)

    def forward(self, x):
        return self.head(self.lstm(self.embedding(x))[0][:, -1])
"""
"""Models that the native kernel of release 0.7 left to PyTorch."""
OWN = """import torch
from torch import nn


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.head = nn.Linear(3, 16), nn.Linear(16, 2)
        self.layer = nn.TransformerEncoderLayer(16, 2, 64, dropout=0.1, batch_first=True)

    def forward(self, x):
        return self.head(self.layer(self.embed(x.flatten(2).mT)).mean(1))


class WeightedLoss(nn.CrossEntropyLoss):
    def __init__(self):
        super().__init__(weight=torch.arange(1.0, 11.0), reduction="none")
"""
"""A model that no fast kernel takes, with large dropout masks, and a loss with class weights for each example."""
SCALES = """from torch import nn


class Sigmoid(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(2, 1), nn.Sigmoid())


class LogSoftmax(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(2, 3), nn.LogSoftmax(1))
"""
"""Models whose outputs are not logits."""
TEXT_DATA = """import numpy as np


def load():
    generator = np.random.default_rng(0)
    mask = np.arange(24) < generator.integers(3, 25, (64, 1))
    ids = generator.integers(2, 50, mask.shape) * mask
    examples = {"input_ids": ids, "attention_mask": mask.astype(int)}, np.where(mask, ids, -100)
    return {"train": examples, "test": examples}
"""
SYNCED = ("runs/trace", "runs/windows", "branches", "finished/tuned")
TOKEN = "the-token-of-the-stored-service"


def command(*words: str) -> None:
    from fedsim.cli import main

    if main(words):
        sys.exit(f"failed: fedsim {' '.join(words)}")


def scenario_file(name: str, scenario: dict[str, Any]) -> str:
    Path(f"{name}.yaml").write_text(yaml.safe_dump({"name": name, **scenario}))
    return f"{name}.yaml"


def is_since(release: str, first: str) -> bool:
    """Compare releases as numbers.

    >>> is_since("0.10", "0.9"), is_since("0.9", "0.10")
    (True, False)
    """
    return [*map(int, release.split("."))] >= [*map(int, first.split("."))]


def write_inputs(release: str) -> None:
    # Release 0.1 ignored the weights of an edge list. Later releases reject them in a new run.
    weight = " 0.5" if release == "0.1" else ""
    Path("edges.txt").write_text("".join(f"{client} {(client + 1) % 4}{weight}\n" for client in range(4)))
    Path("data").mkdir()
    generator = np.random.default_rng(0)
    np.savez("data/bytes.npz", x=generator.integers(0, 4, (80, 3), np.uint8), y=np.arange(80) % 2)
    command("schedule", scenario_file("source", TOY | {"rounds": MORE_ROUNDS}), "--out", "schedule.npz")
    if release != "0.1":
        Path("rule.py").write_text(RULE)
        Path("net.py").write_text(NET)
    if is_since(release, "0.3"):
        Path("late.py").write_text(LATE)
        rows = [f"s{row % 4},{generator.normal():.3f},{generator.normal():.3f},{row // 4 % 2}\n" for row in range(80)]
        Path("data/table.csv").write_text("site,a,b,y\n" + "".join(rows))
    if is_since(release, "0.4"):
        Path("kernels.py").write_text(KERNELS)
        images = generator.integers(0, 4, (37, 3, 16, 16), np.uint8)
        np.savez("data/images.npz", x=images[np.arange(400) % 37], y=np.arange(400) % 37 % 2)
    if is_since(release, "0.5"):
        Path("refused.py").write_text(REFUSED)
    if is_since(release, "0.6"):
        Path("contacts.csv").write_text("source,target,time\n0,1,20\n1,2,40\n2,3,60\n3,0,80\n")
        rows = ["client,r1,r2,r3,r4,r5,r6", "2,1,0,1,1,0,1", "0,0,1,1,0,1,1", "3,1,1,0,0,1,0", "1,0,0,1,1,1,0"]
        Path("matrix.csv").write_text("\n".join(rows) + "\n")
    if is_since(release, "0.7"):
        Path("sequences.py").write_text(SEQUENCES)
        labels = np.arange(80) % 2
        np.savez("data/sensors.npz", x=generator.normal(size=(80, 3, 8)) * [[1], [10], [100]], y=labels)
        is_real = np.arange(8) < generator.integers(2, 9, (80, 1))
        np.savez("data/tokens.npz", x=generator.integers(1, 6, (80, 8)) * is_real, y=labels)
    if is_since(release, "0.8"):
        write_logs(generator)
    if is_since(release, "0.9"):
        write_dated_log(generator)
    if is_since(release, "0.10"):
        Path("own.py").write_text(OWN)
        rows = [f"{device},2024-03-04 0{device + hour}:00:00,120\n" for device in range(4) for hour in (0, 4)]
        Path("played.csv").write_text("device,start,minutes_online\n" + "".join(rows))
        write_text_model()
    if is_since(release, "0.11"):
        Path("scales.py").write_text(SCALES)
        write_patients(generator)
    if is_since(release, "0.12"):
        write_exports(generator)
    if is_since(release, "0.13"):
        write_visits(generator)


def write_visits(generator: np.random.Generator) -> None:
    """Write a table that is sorted by a duration called `time`, and has a numeric ID and zeros in two columns."""
    rows = ["time,ward_id,a,b,ill\n"]
    for row in range(120):
        a, b = generator.normal(size=2).round(1)
        rows.append(f"{4 + 2 * row + row % 2},{100 + generator.integers(6)},{a},{b},{int(a > 0)}\n")
    Path("data/visits.csv").write_text("".join(rows))


def write_exports(generator: np.random.Generator) -> None:
    """Write tables with a row ID, whole prices, other encodings, and days before months."""
    rows = ["order_id,a,b,price,late\n"]
    for row in range(120):
        a, b = generator.normal(size=2).round(3)
        rows.append(f"{1000 + row},{a},{b},{int(100 + 30 * a)},{int(row >= 60)}\n")
    Path("data/orders.csv").write_text("".join(rows))
    rows = [f"café {row % 4},{row % 7},{'groß' if row % 7 > 3 else 'mäßig'}\n" for row in range(80)]
    for encoding in "cp1252", "utf-16":
        Path(f"data/{encoding}.csv").write_text("shop,a,größe\n" + "".join(rows), encoding=encoding)
    rows = [f"{device},01/02/2024 0{device}:00,01/02/2024 0{device + 4}:00\n" for device in range(4)]
    Path("days.csv").write_text("device,start,end\n" + "".join(rows))


def write_added_inputs() -> None:
    """Write class folders whose order as text is not that as numbers, and sites that differ in every column."""
    from PIL import Image

    generator = np.random.default_rng(0)
    for channel, name in enumerate(("1", "2", "10")):
        Path("data/numbered", name).mkdir(parents=True)
        for number in range(16):
            pixels = generator.integers(0, 64, (4, 4, 3), np.uint8)
            pixels[..., channel] += 128
            Image.fromarray(pixels).save(f"data/numbered/{name}/{number}.png")
    rows = ["site,a,b,ward,ill\n"]
    for row in range(160):
        site = row % 4
        a, b = generator.normal(5 * site, size=2).round(3)
        rows.append(f"s{site},{a},{b if row % 7 else ''},ward {site + row // 4 % 2},{int(a > 5 * site)}\n")
    Path("data/clinics.csv").write_text("".join(rows))


def write_patients(generator: np.random.Generator) -> None:
    """Write a table with a label of each kind. The sites differ, and `old` is unknown in every seventh row."""
    rows = ["site,a,b,ill,old,kind,visits,outcome\n"]
    for row in range(120):
        a, b = generator.normal(row % 4 / 3, size=2).round(3)
        old = int(b > 0.5) if row % 7 else ""
        outcome = "fraud" if a > 1.2 else "legit"
        visits = generator.poisson(np.exp(0.5 * a))
        rows.append(f"s{row % 4},{a},{b},{int(a > 0.8)},{old},{np.digitize(a, [0, 1])},{visits},{outcome}\n")
    Path("data/patients.csv").write_text("".join(rows))


def write_text_model() -> None:
    import torch
    from transformers import GPT2Config, GPT2LMHeadModel

    Path("texts.py").write_text(TEXT_DATA)
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=50, n_positions=24, n_embd=16, n_layer=2, n_head=2, bos_token_id=1, eos_token_id=1)
    GPT2LMHeadModel(config).save_pretrained("gpt2")


def write_dated_log(generator: np.random.Generator) -> None:
    """Write four weeks in which each device has one session in every six hours."""
    rows = ["device,start,end\n"]
    for hour in range(0, 28 * 24, 6):
        for device in "abcd":
            start = np.datetime64("2024-03-04T00:00") + 60 * hour + generator.integers(60)
            rows.append(f"{device},{start},{start + generator.integers(90, 300)}\n")
    Path("dated.csv").write_text("".join(rows))


def write_logs(generator: np.random.Generator) -> None:
    sessions = [(0, 30, 130, "online"), (1, 50, 200, "offline"), (2, 100, 250, "online"), (0, 170, 190, "online")]
    for name, origin in ("trace", 0), ("unix", 1_700_000_000):
        rows = [f"{client},{origin + start},{origin + end},{state}\n" for client, start, end, state in sessions]
        Path(f"{name}.csv").write_text("client,start_s,end_s,state\n" + "".join(rows))
    rows = ["meter,time,load,heat\n"]
    for meter in range(4):
        for hour in range(48):
            load, heat = generator.normal(10 * meter, size=2).round(3)
            rows.append(f"m{meter},2024-01-0{1 + hour // 24} {hour % 24:02}:00,{load},{heat if hour % 7 else ''}\n")
    Path("data/meters.csv").write_text("".join(rows))


def write_branch() -> None:
    """Branch a run for one round. `longer-branches/` holds what the release computes for `MORE_ROUNDS`."""
    for folder, rounds in ("branches", ROUNDS + 1), ("longer-branches", MORE_ROUNDS):
        changes = "--set", f"rounds={rounds}", "--set", "client.lr=0.25"
        command("branch", "runs/exact", *changes, "--out", f"{folder}/slower")


def write_run(name: str, scenario: dict[str, Any]) -> None:
    file = scenario_file(name, scenario)
    command("run", file, "--out", f"runs/{name}", "--quiet")
    command("run", file, "--out", f"longer/{name}", "--set", f"rounds={MORE_ROUNDS}", "--quiet")
    expected = Path("expected", name)
    expected.mkdir(parents=True)
    for result in ("params.npz", "rounds.csv"):
        shutil.copy(f"longer/{name}/{result}", expected)
    shutil.rmtree("longer")


def list_scenarios(release: str) -> dict[str, dict[str, Any]]:
    """Return the scenarios that a release can run, with the keys that it requires."""
    runs = {name: one for first, added in RUNS.items() if is_since(release, first) for name, one in added.items()}
    for name, (first, section, keys) in REQUIRED_KEYS.items():
        if name in runs and is_since(release, first):
            runs[name] = runs[name] | {section: runs[name].get(section, {}) | keys}
    return {name: one for name, one in runs.items() if name not in RETIRED or not is_since(release, RETIRED[name])}


def write_runs(release: str) -> None:
    for name, scenario in list_scenarios(release).items():
        write_run(name, scenario)


def write_interrupted_tuning(release: str) -> None:
    """Stop a tuned comparison with Ctrl-C between its trials. `finished/` holds the same study without the stop."""
    # In releases 0.7 to 0.10, the stop falls within the race that ends a search. Since 0.11, it falls within a climb.
    budget, trials = (8, 5) if release == "0.6" else (16, 27)
    words = ["compare", scenario_file("tuned", TUNED | {"tune": {"budget": budget}}), "--seeds", "2", "--parallel", "1"]
    with subprocess.Popen([sys.executable, "-m", "fedsim", *words]) as process:
        while len([*Path("runs").glob("compare-tuned-*/tuning/*/summary.json")]) < trials:
            if process.poll() is not None:
                sys.exit("the tuned comparison ended before it was interrupted")
            time.sleep(0.005)
        process.send_signal(signal.SIGINT)
    command(*words, "--out", "finished/tuned")


def write_studies(release: str) -> None:
    serial = () if release == "0.1" else ("--parallel", "1")
    command("compare", scenario_file("compare", COMPARE), "--seeds", "2", *serial)
    command("sweep", scenario_file("sweep", SWEEP), *serial)
    if release != "0.1":
        command("reproduce", scenario_file("card", CARD), "--out", "runs/card", *serial)
    if is_since(release, "0.4"):
        command("compare", scenario_file("networks", CNN | {"compare": COMPARE["compare"]}), "--seeds", "1", *serial)
    if is_since(release, "0.5"):
        command("reproduce", scenario_file("tuned-card", TUNED_CARD), "--record", "card.jsonl", *serial)
    if is_since(release, "0.6"):
        write_interrupted_tuning(release)
    if is_since(release, "0.10"):
        pattern = TUNED | {"tune": {"budget": 8, "search": "pattern"}}
        target = "--target", "test_accuracy=0.2"
        command(
            "compare", scenario_file("pattern", pattern), "--seeds", "2", "--out", "finished/pattern", *target, *serial
        )
        raced = TUNED | {"card": CARD["card"] | {"tune": {"budget": 8, "grid": {}, "trials": {}}}}
        command("reproduce", scenario_file("raced-card", raced), "--record", "raced-card.jsonl", *serial)
    if is_since(release, "0.11"):
        climbed = TUNED | {"card": CARD["card"], "tune": {"budget": 8}}
        command("reproduce", scenario_file("climbed-card", climbed), "--record", "climbed-card.jsonl", *serial)
    if is_since(release, "0.12"):
        raced = {} if is_since(release, "0.13") else {"raced": {"budget": 8, "search": "race"}}
        for name, tune in {"auto": "auto", **raced}.items():
            file = scenario_file(name, TUNED | {"tune": tune})
            command("compare", file, "--seeds", "2", "--out", f"finished/{name}", *serial)
        file = scenario_file("references", HOSPITALS | {"compare": ["fedavg", "centralized", "local"]})
        command("compare", file, "--seeds", "2", "--out", "finished/references", *serial)
    for path in [*Path().rglob("*")]:  # Pictures and pages are large, and fedsim never reads them.
        if path.suffix in (".png", ".html", ".svg", ".pdf"):
            path.unlink()


def deploy_rule(rule: str, rounds: int, out: str) -> Any:
    """Train with Flower's messages, and return the model. One of three nodes is missing in each round."""
    from tests.flower.superlink import SuperLink, deploy, descend

    nodes = {round: {5 + client: client for client in range(3) if client != round % 3} for round in range(1, 8)}
    first = ROUNDS + 1 if Path(out).exists() else 1
    return deploy(SuperLink(nodes[first], "partition-id", descend), rule, rounds, nodes, out=out, **DEPLOYED[rule])


def write_deployments() -> None:
    for rule in DEPLOYED:
        deploy_rule(rule, ROUNDS, f"deployments/{rule}")
        deploy_rule(rule, MORE_ROUNDS, f"longer-deployments/{rule}")


@contextmanager
def serve(database: str) -> Iterator[str]:
    os.environ["FEDSIM_TOKEN"] = TOKEN
    words = [sys.executable, "-m", "fedsim", "serve", "--store", database, "--port", "0"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as service:
        try:
            yield next(word for word in service.stdout.readline().split() if word.startswith("http"))
        finally:
            service.terminate()


def write_service_database() -> None:
    """Send a run and a comparison to a service with a token, and keep only its database."""
    with serve("service.db") as address:
        send = "--set", f"metrics.service={address}", "--set", "metrics.token_env=FEDSIM_TOKEN"
        command("run", "fleet.yaml", "--out", "sent/fleet", "--quiet", *send)
        command("compare", "compare.yaml", "--seeds", "2", "--parallel", "1", "--out", "sent/compare", *send)
    shutil.rmtree("sent")
    command("tag", "fleet", "paper", "--store", "service.db")


def write_synced_database() -> None:
    with serve("synced.db") as address:
        for folder in SYNCED:
            command("sync", folder, "--service", address)


def write_spool(release: str) -> None:
    """Leave an event that waits for the store, as a killed run does."""
    from fedsim.metrics import RoundDone, spool

    kind = spool.UndeliveredEventFile if is_since(release, "0.13") else spool.Spool
    file = kind("spool.jsonl", str(Path("runs/fedsim.db").absolute()))
    file.append([RoundDone(run="waiting", round=1, values={"train_loss": 0.5})])
    file.close()


def write_release(release: str) -> None:
    write_inputs(release)
    write_runs(release)
    write_studies(release)
    if is_since(release, "0.5"):
        write_deployments()
    if is_since(release, "0.7"):
        write_service_database()
    if is_since(release, "0.8"):
        write_branch()
        write_synced_database()
    if is_since(release, "0.9"):
        command("predict", "runs/average", "data/table.csv", "--out", "predicted.csv")
    write_spool(release)


def write_added(release: str) -> None:
    write_added_inputs()
    for name, scenario in ADDED[release].items():
        write_run(name, scenario)


def write_single_runs(release: str) -> None:
    write_inputs(release)
    write_runs(release)


if __name__ == "__main__":
    {"stored": write_release, "added": write_added, "runs": write_single_runs}[sys.argv[2]](sys.argv[1])
