"""The client side of Flower's built-in strategies: read their instructions and write the replies they expect."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, MetricRecord, RecordDict

from fedsim.backends import flower_arrays, flower_records
from fedsim.backends.flower_records import TRIAL
from fedsim.core import Failure, Layout
from fedsim.core.contracts import Parameters
from fedsim.core.messages import BUFFERS
from fedsim.flower_private import KEY_CLIPPING_NORM, KEY_NORM_BIT, compute_adaptive_clip_model_update

ARRAYS = "arrays"
METRICS = "metrics"
ROUND = "server-round"
PROXIMAL_MU = "proximal-mu"
"""The config key under which FedProx sends its mu to the clients."""


def params_to_named_arrays(layout: Layout, params: Parameters) -> ArrayRecord:
    """Return a flat parameter vector as one Flower array per tensor."""
    return flower_arrays.build_array_record(**layout.split_into_views(params))


@dataclass(frozen=True)
class TrainInstruction:
    """The training instructions that a built-in Flower strategy sends to a client.

    `params` is the flat vector of the model's parameters, followed by the model's buffers. `proximal_mu` is the
    coefficient of FedProx's proximal term. `clipping_norm` is the norm to which the client clips its update; Flower's
    differential privacy wrappers set it.
    """

    round: int
    params: Parameters
    proximal_mu: float | None = None
    clipping_norm: float | None = None


def decode_train_instruction(content: RecordDict, layout: Layout) -> TrainInstruction:
    """Decode the model and the settings from the training message of a built-in Flower strategy."""
    (model,) = (record for name, record in content.array_records.items() if name not in (BUFFERS, TRIAL))
    (config,) = content.config_records.values()
    mu, norm = (
        None if config.get(key) is None else float(str(config[key])) for key in (PROXIMAL_MU, KEY_CLIPPING_NORM)
    )
    params = layout.flatten({name: array.numpy() for name, array in model.items()})
    if BUFFERS in content:
        params = np.concatenate([params, content.array_records[BUFFERS][BUFFERS].numpy()])
    return TrainInstruction(int(str(config[ROUND])), params, mu, norm)


def encode_train_reply(
    layout: Layout,
    instruction: TrainInstruction,
    delta: Parameters,
    examples: int,
    loss: float,
    buffers: Parameters | None = None,
) -> RecordDict:
    """Encode a client's trained model and metrics as the reply that Flower's built-in strategies expect.

    The update is clipped if the strategy asks for it. The model's buffers go into a separate record.
    """
    metrics: dict[str, Any] = {"num-examples": examples, "train_loss": loss}
    start = instruction.params[: layout.size]
    trained = [start + delta]
    if instruction.clipping_norm is not None:
        is_zero = not np.any(delta)  # Flower's function would divide by a norm of zero.
        clipped = not is_zero and compute_adaptive_clip_model_update(trained, [start], instruction.clipping_norm)
        metrics[KEY_NORM_BIT] = int(clipped)
    content = RecordDict({ARRAYS: params_to_named_arrays(layout, trained[0]), METRICS: MetricRecord(metrics)})
    if buffers is not None and len(buffers):
        content[BUFFERS] = flower_arrays.build_array_record(**{BUFFERS: buffers})
    return content


def encode_client_failure(failure: Failure) -> RecordDict:
    """Encode the reply of a client that failed. fedsim removes such replies before Flower's strategy aggregates."""
    return flower_records.encode_node_command("failed", asdict(failure))
