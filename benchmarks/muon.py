"""Time Muon's step on the server, in CPU time on one thread.

    python -m benchmarks.muon

The round of LeNet-5 is that of the card `fleet-phones`: 10 clients take 5 steps of 16 color images.
"""

from __future__ import annotations

import time
from statistics import median

import numpy as np

from benchmarks.report import circumstances
from fedsim.clients.training import Trainer
from fedsim.core import Layout, LocalTrainingConfig
from fedsim.data import Partitioned
from fedsim.models.lenet import LeNet
from fedsim.models.modules.building import build_model, build_parameter_layout
from fedsim.models.resnet18 import StandardResNet18
from fedsim.optimizers.server import ServerStepInfo
from fedsim.optimizers.server.muon import Muon

CLIENTS, EXAMPLES, SHAPE = 10, 80, (3, 32, 32)


def time_step(layout: Layout) -> float:
    params, update = np.random.default_rng(0).normal(size=(2, layout.size))
    server = ServerStepInfo(1, params.astype(np.float32), layout=layout)
    state = Muon().init(server.params)
    start = time.process_time()
    Muon().apply(state, update, server)
    return time.process_time() - start


def time_round(trainer: Trainer) -> float:
    params = trainer.create_initial_model()
    start = time.process_time()
    for _ in trainer.train_lanes(params, np.arange(CLIENTS), 1):
        pass
    return time.process_time() - start


def main() -> None:
    count = CLIENTS * EXAMPLES
    generator = np.random.default_rng(0)
    x, y = generator.random((count, *SHAPE), np.float32), generator.integers(10, size=count)
    data = Partitioned(x, y, np.arange(count), np.arange(0, count + 1, EXAMPLES), 10, None)
    work = LocalTrainingConfig(local_steps=5, batch_size=16, lr=0.01, clip_norm=10)
    trainer = Trainer(LeNet(padded=False), work, data, 0)
    turns = [(time_step(trainer.layout), time_round(trainer)) for _ in range(9)]
    step, training = map(median, zip(*turns, strict=True))
    print(f"LeNet-5: {1e3 * step:.1f} ms, or {step / training:.1%} of a round's {1e3 * training:.0f} ms of training")
    model = StandardResNet18()
    layout = build_parameter_layout(build_model(model, SHAPE, 10, 0), model.buffer_mode)
    print(f"resnet18: {time_step(layout):.1f} s")
    print(f"3,000 by 3,000: {time_step(Layout(('weight',), ((3000, 3000),))):.1f} s")
    print(circumstances())


if __name__ == "__main__":
    main()
