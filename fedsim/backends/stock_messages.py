"""The client side of Flower's built-in strategies: read their instructions and write the replies they expect."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, MetricRecord, RecordDict
from flwr.supercore.differential_privacy import KEY_CLIPPING_NORM, KEY_NORM_BIT, compute_adaptive_clip_model_update

from fedsim.backends import arrays, records
from fedsim.core import Failure, Layout
from fedsim.core.contracts import Parameters
from fedsim.core.messages import BUFFERS

ARRAYS, CONFIG, METRICS = "arrays", "config", "metrics"
ROUND = "server-round"
PROXIMAL_MU = "proximal-mu"
"""Where FedProx writes its mu into what it tells clients."""


def named_arrays(layout: Layout, params: Parameters) -> ArrayRecord:
    """Return a flat parameter vector as one Flower array per tensor."""
    return arrays.record(**layout.views(params))


@dataclass(frozen=True)
class Instruction:
    """What a stock strategy tells a client: the model (d + b,), and what the strategy wants done beside training.

    `proximal_mu` is FedProx's, `clipping_norm` that of the wrappers which leave clipping to the clients.
    """

    round: int
    params: Parameters
    proximal_mu: float | None = None
    clipping_norm: float | None = None


def decode(content: RecordDict, layout: Layout) -> Instruction:
    """Return the instruction in a message."""
    (model,) = (record for name, record in content.array_records.items() if name != BUFFERS)
    (config,) = content.config_records.values()
    mu, norm = (
        None if config.get(key) is None else float(str(config[key])) for key in (PROXIMAL_MU, KEY_CLIPPING_NORM)
    )
    params = layout.flatten({name: array.numpy() for name, array in model.items()})
    if BUFFERS in content:
        params = np.concatenate([params, content.array_records[BUFFERS][BUFFERS].numpy()])
    return Instruction(int(str(config[ROUND])), params, mu, norm)


def encode(
    layout: Layout,
    instruction: Instruction,
    delta: Parameters,
    examples: int,
    loss: float,
    buffers: Parameters | None = None,
) -> RecordDict:
    """Return a client's reply as stock strategies read it, its update clipped when it was asked to; buffers beside."""
    metrics: dict[str, Any] = {"num-examples": examples, "train_loss": loss}
    start = instruction.params[: layout.size]
    moved = [start + delta]
    if instruction.clipping_norm is not None:
        stands = not np.any(delta)  # Flower's function would divide by the length of nothing
        clipped = not stands and compute_adaptive_clip_model_update(moved, [start], instruction.clipping_norm)
        metrics[KEY_NORM_BIT] = int(clipped)
    content = RecordDict({ARRAYS: named_arrays(layout, moved[0]), METRICS: MetricRecord(metrics)})
    if buffers is not None and len(buffers):
        content[BUFFERS] = arrays.record(**{BUFFERS: buffers})
    return content


def encode_failure(failure: Failure) -> RecordDict:
    """Return the reply of a client that did not deliver, of which the stock strategy hears nothing."""
    return records.pack("failed", asdict(failure))
