"""The interface of personalization methods, selected by `personal: {method: ...}`.

A method can use two mechanisms, alone or together:

- *Private parameters.* Some tensors of the model stay with each client. The strategy sees only the shared ones.
- *Client state.* Each client keeps named vectors, such as a second model.

Both are created from the run's initial parameters when a client first trains. They do not change while the client is
absent, and are never sent. Arrays have one row for each of the C clients that train together (a lane), and d is the
number of trainable parameters of the whole model. Custom methods receive NumPy arrays. On a GPU, built-in methods
receive device arrays with the same interface.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal, Protocol

from fedsim.core.client_hooks import ClientHooks, ClientSetup, Rows, StepHook
from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.contracts import Parameters, Rule
from fedsim.core.local_training import Counts, LocalTrainingConfig
from fedsim.core.training_step import Prediction, Tensor


@dataclass(frozen=True)
class ModelParts:
    """The names of a model's tensors, from which a personalization method selects those that stay on the clients.

    Attributes
    ----------
    names : all trainable parameters and buffers.
    head : the tensors of the layer that computes the outputs.
    normalization : the tensors of the normalization layers.

    Examples
    --------
    >>> ModelParts(names=("conv.weight", "fc.weight"), head=("fc.weight",), normalization=()).head
    ('fc.weight',)
    """

    names: tuple[str, ...]
    head: tuple[str, ...]
    normalization: tuple[str, ...]


class PersonalLane(Protocol):
    """A batch of clients that train together, with the training operations that a personalization method can use.

    Examples
    --------
    >>> class HeadThenBody(PersonalMethod):
    ...     def train(self, lane):
    ...         lane.train("private", epochs=2)
    ...         lane.train("shared", epochs=1)
    """

    round: int
    """The round, from 1."""
    state: dict[str, Rows]
    """The clients' state vectors (C, n) by name. The values at the end of the round are stored."""

    @property
    def params(self) -> Rows:
        """The clients' current parameters (C, d), read-only.

        Before training, each row is the global model together with that client's private tensors.
        """

    def train(
        self,
        only: Literal["shared", "private"] | None = None,
        *,
        epochs: int | None = None,
        steps: int | None = None,
        batches: str | None = None,
        on_step: StepHook | None = None,
    ) -> None:
        """Train the clients' models with the scenario's `client:` settings.

        Only the change in the shared tensors is sent to the server. The private tensors stay on the clients.

        Parameters
        ----------
        only : train only the shared or only the private tensors, and keep the others fixed.
        epochs, steps : override `client.local_epochs` and `client.local_steps`.
        batches : any name. Each name gives a different random order of the minibatches. None uses the round's usual
            order.
        on_step : a callback that receives a `LocalStep` before each step. It may return gradients to use in that step.
        """

    def train_copy(
        self,
        start: Rows,
        *,
        anchor: Rows | None = None,
        proximal_mu: float = 0.0,
        epochs: int | None = None,
        steps: int | None = None,
        batches: str | None = "copy",
    ) -> Rows:
        """Train and return a personal model for each of C clients, as in Ditto.

        A personal model is separate from the shared model, and is not sent to the server. The strategy's drift
        correction and proximal term do not apply to it.

        Parameters
        ----------
        start : (C, d) the parameters from which the personal models start.
        anchor, proximal_mu : the term proximal_mu * (parameters - anchor) is added to every gradient. It pulls each
            personal model toward the parameters `anchor`.
        epochs, steps : override `client.local_epochs` and `client.local_steps`.
        batches : any name. Each name gives a different random order of the minibatches. None uses the round's usual
            order.
        """

    def update_buffers(self, params: Rows) -> None:
        """Update the personal models' buffers, such as batch statistics, on the round's batches at `params` (C, d).

        `train_copy` does this itself. A method that calls neither is evaluated with the buffers that `train` leaves.
        """


@dataclass(frozen=True, kw_only=True)
class PersonalMethod:
    """Base class of personalization methods. By default all tensors are shared and clients train as usual.

    The object is sent to the workers, so it must be a frozen dataclass of options, without other state.

    Examples
    --------
    >>> @dataclass(frozen=True, kw_only=True)
    ... class PrivateBiases(PersonalMethod):
    ...     def select_private(self, model):
    ...         return [name for name in model.names if name.endswith("bias")]
    >>> PrivateBiases().select_private(ModelParts(("fc.weight", "fc.bias"), (), ()))
    ['fc.bias']
    """

    method: str = ""
    """The name of the method."""
    private: tuple[str, ...] | None = None
    """The parameters and buffers that stay with each client, as patterns over their names, such as `head.*`. The name
    of a layer matches all its tensors. The default depends on the method.
    """

    freezes: ClassVar[bool] = False
    """Whether the selected tensors keep their initial values, instead of being trained by each client."""
    patterns_replace_default: ClassVar[bool] = True
    """Whether `private` replaces the tensors of `select_private`. If not, it adds to them."""
    fine_tune_epochs: ClassVar[int] = 0
    """The default of `evaluate.personal_epochs`; 0 means no fine-tuning."""

    @property
    def trains_offline(self) -> bool:
        """Whether clients also train in the rounds in which they do not take part."""
        return False

    @property
    def changes_training(self) -> bool:
        """Whether this personalization method changes the local training steps.

        If so, the method cannot be combined with a user's own training loop.
        """
        return self.freezes or type(self).train is not PersonalMethod.train

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (option name, error message) for each invalid or conflicting option of this personalization method."""
        yield from ()

    def select_private(self, model: ModelParts) -> Collection[str]:
        """Return the names of the tensors that stay on each client by default, instead of being sent to the server."""
        return ()

    def start(self, params: Parameters) -> Mapping[str, Parameters]:
        """Return the initial values of the vectors that a personalization method stores on each client.

        An example is a personal model. The method receives the initial global parameters (d,), and returns a dict from
        each vector's name to its value.
        """
        return {}

    def train(self, lane: PersonalLane) -> None:
        """Run one round of local training for a batch of clients. Override this to change the training procedure."""
        lane.train()

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        """Return the hooks that the method puts on the clients."""
        return ()

    def create_rule(self, setup: ClientSetup) -> Rule:
        """Return the server side of a method that exchanges other things than parameters. It replaces the strategy."""
        raise NotImplementedError

    @property
    def has_own_rule(self) -> bool:
        """Whether the method defines `create_rule`."""
        return type(self).create_rule is not PersonalMethod.create_rule

    def get_fine_tuning(self, work: LocalTrainingConfig) -> LocalTrainingConfig | None:
        """Return the training that a copy of a client's model gets before evaluation, or None.

        `evaluate.personal_epochs` replaces it.
        """
        return None

    def predict(self, prediction: Prediction, shared: Mapping[str, Tensor]) -> Tensor:
        """Return the outputs on which a client is evaluated. `shared` holds what the method's own rule sends."""
        return prediction.output

    def count_gradients(self, work: LocalTrainingConfig, counts: Counts) -> Counts:
        """Return how many batch gradients each client computes per round, which determines its simulated time.

        `counts` holds each client's number of examples.
        """
        return work.count_steps(counts)

    def get_evaluation_params(self, params: Rows, state: Mapping[str, Rows]) -> Rows:
        """Return each client's personalized parameters (C, d) for evaluation.

        `params` holds the server's shared tensors together with each client's private tensors.
        """
        return params


def override_epochs_or_steps(work: LocalTrainingConfig, epochs: int | None, steps: int | None) -> LocalTrainingConfig:
    """Return the local training settings with a different number of epochs or steps, if either is given.

    >>> override_epochs_or_steps(LocalTrainingConfig(local_steps=5), 2, None).epochs
    2
    """
    if epochs is None and steps is None:
        return work
    return replace(work, local_epochs=epochs if steps is None else None, local_steps=steps, group_lengths=None)


get_catalog = create_lazy_catalog("fedsim.personal", "method")
"""Returns the built-in methods by name."""

AnyPersonalMethod = Annotated[PersonalMethod, OneOf("method", get_catalog, "fedsim.personal.plugin:EXTENSION_POINT")]
"""The type of a key that accepts any `PersonalMethod`, selected by `method`."""
