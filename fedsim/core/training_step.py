"""What a client hook sees of one local step of one client.

`adjust_batch`, `adjust_loss` and `adjust_gradient` receive a `TrainingStep`. Parameters and gradients are flat tensors
(d,) in the order of `module.parameters()`. All tensors are on the training device; do not change them in place.

Under personalization, the step's vectors cover the whole model, and the server's cover only its shared tensors. A
method that takes parameters accepts both, and completes a shared vector with the client's own tensors.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

Tensor = Any
"""A `torch.Tensor`. This package does not import PyTorch."""


class Prediction(Protocol):
    """The result of a forward pass."""

    @property
    def output(self) -> Tensor:
        """The model's output, such as the logits."""

    @property
    def features(self) -> Tensor:
        """The input of the last linear layer, or of the layer that the hook names in its attribute `feature_layer`."""


class TrainingStep(Prediction, Protocol):
    """One local step of one client. `output`, `features` and `example_losses` exist only in `adjust_loss`.

    Examples
    --------
    Sharpness-aware minimization uses the gradient at a nearby point of higher loss:

    >>> def adjust_gradient(self, step, gradient):
    ...     return step.gradient(step.params + 0.05 * gradient / (gradient.norm() + 1e-12))
    """

    @property
    def client(self) -> int:
        """The client's ID."""

    @property
    def num_examples(self) -> int:
        """The number of the client's training examples."""

    @property
    def label_counts(self) -> Tensor:
        """(classes,) the number of the client's training examples of each class, before any hook changes a label."""

    @property
    def round(self) -> int:
        """The round in which the client received the model, from 1."""

    @property
    def number(self) -> int:
        """The number of this step in the round, from 1."""

    @property
    def is_last(self) -> bool:
        """Whether this is the client's last step of the round, or of a phase of personalized training."""

    @property
    def lr(self) -> float:
        """The step's learning rate."""

    @property
    def batch_size(self) -> int:
        """The configured number of examples in a step. `len(step.x)` may be smaller."""

    @property
    def x(self) -> Tensor:
        """The batch's inputs. With `client.accumulate`, `adjust_loss` gets one part of the batch at a time."""

    @property
    def y(self) -> Tensor:
        """The batch's targets."""

    @property
    def positions(self) -> npt.NDArray[np.int64]:
        """The indices of the batch's examples among the client's, from 0 to `num_examples` - 1."""

    @property
    def params(self) -> Tensor:
        """(d,) the current parameters. In `adjust_loss`, gradients flow through them."""

    @property
    def start(self) -> Tensor:
        """(d,) the parameters before the first step. Usually they are the global model."""

    @property
    def global_params(self) -> Tensor:
        """The server's parameters. Under personalization, they are only the shared ones."""

    @property
    def stored(self) -> Mapping[str, Tensor]:
        """The client's stored arrays, by name."""

    @property
    def has_stored(self) -> Tensor:
        """A boolean scalar: whether the client has stored arrays in an earlier round."""

    @property
    def shared(self) -> Mapping[str, Tensor]:
        """The arrays that the server sent to all clients, by name."""

    @property
    def per_client(self) -> Mapping[str, Tensor]:
        """The numbers that the server sent to this client, by name."""

    @property
    def example_losses(self) -> Tensor:
        """(batch,) the task's loss of each example."""

    def compute_loss(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the task's mean loss for any outputs and targets."""

    def replace_output(self, loss: Tensor, output: Tensor) -> Tensor:
        """Return `loss` with the task's loss taken at another output. What earlier hooks have added stays."""

    def to_logits(self, output: Tensor) -> Tensor:
        """Return a model's output as logits, also if the task's loss takes probabilities or their logarithms."""

    def from_logits(self, logits: Tensor) -> Tensor:
        """Return logits on the scale that the task's loss takes, for `replace_output` or `compute_loss`."""

    def complete(self, shared: Tensor, own: Tensor) -> Tensor:
        """Return a vector of the whole model: `shared` in the shared tensors, and `own` in any others."""

    def compute_example_losses(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the task's loss of each example for any outputs and targets."""

    def split(self, vector: Tensor) -> dict[str, Tensor]:
        """Return views of a flat vector as the model's named tensors."""

    def forward(self, x: Tensor) -> Prediction:
        """Run the current model on other inputs, in training mode and with gradients."""

    def forward_at(self, params: Tensor, x: Tensor | None = None, buffers: Tensor | None = None) -> Prediction:
        """Run a frozen model in evaluation mode on `x`, by default the batch.

        `buffers` is a row of `TrainedClients.buffers`. By default, the model has the buffers of the start.
        """

    def gradient(self, params: Tensor | None = None, batch: tuple[Tensor, Tensor] | None = None) -> Tensor:
        """Return the gradient (d,) at other parameters or on another batch, as the hooks before this one leave it.

        The pass uses the step's dropout masks. It changes no buffers, and reports nothing.
        """

    def per_example_gradients(self) -> Tensor:
        """Return the gradients (batch, d) of the adjusted loss, each as if its example were alone."""

    def sum_clipped_gradients(self, bound: float) -> Tensor:
        """Return the sum (d,) of `per_example_gradients`, each clipped to the norm `bound`, or 0 if it is not finite.

        For the built-in linear and convolutional models, this costs little more than one gradient. The sum is formed in
        chunks, so its memory does not grow with the batch.
        """

    def read_examples(self, positions: Any) -> tuple[Tensor, Tensor]:
        """Return some of the client's examples (x, y), augmented and changed by the batch hooks before this one."""

    def select_examples(self, positions: Any) -> tuple[Tensor, Tensor]:
        """Like `read_examples`, but also set `positions`. Return the result from `adjust_batch`.

        An empty batch is allowed. Its loss and gradient are 0, and `adjust_gradient` still runs.
        """

    def normalize(self, x: Tensor) -> Tensor:
        """Apply the dataset's normalization (`data.normalise`) to raw inputs."""

    def generator(self, purpose: str = "", *, per_step: bool = True, per_round: bool = True) -> np.random.Generator:
        """Return a new generator, keyed by the run's seed, the hook, `purpose`, the client, the round and the step.

        With `per_step=False` it is the same in all steps of a round, and with `per_round=False` in all steps of the
        run. The global generators of PyTorch, NumPy and Python are seeded for each client and step too.
        """

    def draw_normal(self, size: int, purpose: str = "") -> Tensor:
        """Return standard normal float32 values, keyed like `generator`. A GPU draws its own, unlike the CPU's."""

    def report(self, name: str, value: Any) -> None:
        """Add an array to the client's sum called `name`, which `after_training` gets in `trained.reports`.

        A client that reported nothing has zeros. The name is missing if no client of the lane reported it.
        """
