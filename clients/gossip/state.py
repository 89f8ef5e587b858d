"""What a gossip client stores, and the checkpoint files that do not belong to the client store."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedsim.clients.gossip.messages import ModelsSentToNeighbors
from fedsim.clients.store import StoredArray
from fedsim.clients.training import Trainer
from fedsim.clients.uplink_compression import UplinkSettings
from fedsim.core.contracts import Vector
from fedsim.core.state_serialization import save_arrays
from fedsim.optimizers import create_optimizer
from fedsim.strategies.peers.average import CustomAverage
from fedsim.strategies.peers.model_averaging import ParameterTensorSlices

MODEL = "gossip.model"
"""x_i: the shared parameters and buffers."""
OPTIMIZER = "gossip.optimizer"
VARIANCES = "gossip.variances"
"""The variance of each measured tensor of x_i."""
PUBLIC_MODEL = "gossip.public model"
"""h_i: the copy of the parameters that the neighbors hold."""
PUBLIC_GRADIENT = "gossip.public gradient"
"""The neighbors' copy of z_i."""

Inbox = dict[tuple[int, int], ModelsSentToNeighbors]
"""The models that wait to be averaged, by the round in which they were sent and their sender."""


@dataclass(frozen=True)
class GossipSettings:
    """What the nodes need to know about a gossip run.

    Attributes
    ----------
    weights : (N,) the clients' weights a_i, which sum to 1.
    restores_variance : whether averaged tensors are rescaled to restore the variance lost by averaging.
    reports_variance : whether the variance of each tensor is reported.
    tensors : whose variance is restored or reported: "all" tensors, or only "weights" (two or more dimensions).
    has_common_start : whether all clients start from the same model.
    tracks_gradients : whether messages carry z_i.
    compression : the codec of the messages, or None if they arrive without loss.
    keeps_optimizer : whether a client's optimizer continues from round to round.
    average, seed : the plugin that replaces the weighted mean, and the seed of its random draws.
    """

    num_clients: int
    num_nodes: int
    weights: Vector
    restores_variance: bool
    reports_variance: bool
    tensors: str
    has_common_start: bool
    tracks_gradients: bool = False
    compression: UplinkSettings | None = None
    keeps_optimizer: bool = True
    average: CustomAverage | None = None
    seed: int = 0

    @property
    def mean_weights(self) -> Vector:
        """The weights of the mean model, before normalization. Equal weights are 1, so that they add no rounding."""
        return self.weights if np.ptp(self.weights) else np.ones(self.num_clients)

    def declare_arrays(self, trainer: Trainer) -> dict[str, StoredArray]:
        """Return the arrays that each client stores besides those of its hooks."""
        layout = trainer.layout
        optimizer = create_optimizer(trainer.work)
        arrays = {MODEL: StoredArray(layout.num_param_and_buffer_elements)}
        if self.keeps_optimizer and optimizer.num_state_vectors:
            vectors = optimizer.num_state_vectors * trainer.segments.full_layout.size
            arrays[OPTIMIZER] = StoredArray(vectors + optimizer.uses_step_count)
        num_tensors = len(ParameterTensorSlices.from_layout(layout, self.tensors).names)
        if self.reports_variance and num_tensors:
            arrays[VARIANCES] = StoredArray(num_tensors, np.dtype(np.float64), is_large=False)
        if self.compression is not None:
            arrays[PUBLIC_MODEL] = StoredArray(layout.size)
        if self.compression is not None and self.tracks_gradients:
            arrays[PUBLIC_GRADIENT] = StoredArray(layout.size)
        return arrays


def save_inbox(folder: Path, node: int, inbox: Inbox) -> None:
    """Write a node's waiting models to a checkpoint folder."""
    if not inbox:
        return
    keys = sorted(inbox)
    arrays = {
        "waiting": np.array(keys, np.int64),
        "waiting.model": np.concatenate([inbox[key].models for key in keys]),
        "waiting.means": np.concatenate([inbox[key].means for key in keys]),
        "waiting.variances": np.concatenate([inbox[key].variances for key in keys]),
    }
    save_arrays(folder / f"node-{node}.inbox.npz", arrays)


def load_inbox(folder: Path, node: int) -> Inbox:
    """Read a node's waiting models from a checkpoint folder."""
    path = folder / f"node-{node}.inbox.npz"
    if not path.is_file():
        return {}
    with np.load(path, allow_pickle=False) as arrays:
        parts = [arrays[f"waiting.{name}"][:, None] for name in ("model", "means", "variances")]
        return {
            (sent, sender): ModelsSentToNeighbors(np.array([sender]), *(part[row] for part in parts))
            for row, (sent, sender) in enumerate(arrays["waiting"].tolist())
        }
