"""Muon on the server with a step of fixed length, which does not follow the clients' learning rate.

Muon is by Jordan et al., "Muon: an optimizer for hidden layers in neural networks", 2024,
kellerjordan.github.io/posts/muon. This is fedsim's own variant. With the rule's update v in round t:

    m <- momentum m + v
    rate = 0.5 / sqrt(t + 10)

M and W are a tensor's part of m and its weights. For a tensor with two or more dimensions, they are matrices with r
rows, and O is the orthogonalized M, as in the server optimizer `muon`. Any other tensor has n entries. With Frobenius
norms, and 0 for a term whose norm is 0:

    a matrix:          T(v) = rate sqrt(r) (O / ||O|| - shrink W / ||W||)
    any other tensor:  T(v) = 0.1 rate sqrt(n) M / ||M||

sqrt(r) is about the norm of a freshly initialized layer, so `server_lr: 1` suits training from scratch. A tensor whose
momentum is zero does not move. A round without an update changes neither m nor the model, but counts in t. The state
and the cost are those of `muon`.

Departures from Muon: the rate decays by itself and needs no last round. Biases and other vectors take a normalized
step instead of Adam's. The weight decay `shrink` has a fixed length too, and also reaches the rows of an embedding that
no client has used. The momentum is the heavy ball, and the first and the last layer are treated like the others.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt
from typing import ClassVar, Literal

from fedsim.core.server_optimizer import Moments, ServerStepInfo, Vector
from fedsim.optimizers.server.matrices import list_tensors
from fedsim.optimizers.server.muon import MuonBase, normalize


@dataclass(frozen=True, kw_only=True)
class FixedMuon(MuonBase):
    """Muon with a step of fixed length. This is fedsim's variant of Muon (Jordan et al. 2024).

    The size of the update does not matter:

    >>> import numpy as np
    >>> muon, server = FixedMuon(), ServerStepInfo(15, np.zeros(1, np.float32))
    >>> [muon.apply(muon.init(server.params), np.array([v]), server)[1].round(6).tolist() for v in (0.001, 1000.0)]
    [[0.01], [0.01]]
    """

    is_adaptive: ClassVar[bool] = True

    kind: Literal["fixed_muon"] = "fixed_muon"

    def apply(self, state: Moments, update: Vector, server: ServerStepInfo) -> tuple[Moments, Vector]:
        first = self.momentum * state.first + update  # m
        rate = 0.5 / sqrt(server.round + 10)
        step = first.copy()
        for part, matrix in list_tensors(server, self.layout):
            if matrix is None:
                step[part] = 0.1 * rate * sqrt(part.stop - part.start) * normalize(first[part])
            else:
                step[part] = rate * sqrt(matrix.rows) * self.compute_direction(first[part], server.params[part], matrix)
        return Moments(first, state.second), step
