"""What a rule, a correction or an evaluation hook can read and run on the server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol, Self

import numpy as np
import numpy.typing as npt

from fedsim.core import rng
from fedsim.core.data import Examples
from fedsim.core.model_layout import Layout
from fedsim.core.outputs import Outputs
from fedsim.core.training_step import Tensor

Module = Any
"""A `torch.nn.Module`. This package does not import PyTorch."""
_Flat = npt.NDArray[np.float32]


class ConstantDuringRun:
    """Base class of objects that never change during a run, so that checkpoints need not save them."""


class ModelRunner(Protocol):
    """Runs the scenario's model for a `ServerContext`. Each `model` holds the parameters and then the buffers."""

    def get_examples(self) -> Examples:
        """Return the server's examples."""

    def create_module(self, model: _Flat) -> Module:
        """Return a new module with these values."""

    def read_parameters(self, module: Module) -> _Flat:
        """Return a module's shared parameters."""

    def predict(self, model: _Flat, x: npt.ArrayLike) -> Tensor:
        """Return the model's outputs."""

    def score(self, model: _Flat, examples: Examples) -> dict[str, float]:
        """Return the task's loss and metrics."""

    def train(self, model: _Flat, round: int, client: int | None, settings: dict[str, Any]) -> _Flat:
        """Return the delta of one local training."""


@dataclass(frozen=True, eq=False)
class ServerContext(ConstantDuringRun):
    """The server in one round, read-only. A rule gets it as `cohort.server`, and an evaluation hook as an argument.

    A method's `params` is a vector (d,), such as `server.params + delta`. The default is the global model. The model
    runs on the CPU with the global buffers, and with the initial values of any private parameters.

    Attributes
    ----------
    round : the round number.
    seed : the run's seed.
    layout : the names and shapes of the parameters. `layout.split_into_views(vector)` names the parts of any vector.
    model : the global parameters, followed by the buffers. A rule sees them before the round, and an evaluation hook
        after it.
    runner : runs the model.
    stream : distinguishes the random draws of clusters.
    client_ids : the run's ID of each client of the rule's population, which may leave out clients.

    Examples
    --------
    >>> server = ServerContext(3, 0, Layout(("weight", "bias"), ((1, 2), (1,))), np.arange(3, dtype=np.float32))
    >>> server.named_parameters["bias"].tolist()
    [2.0]
    >>> server.create_generator("noise").random() == server.create_generator("noise").random()
    True
    """

    round: int = 0
    seed: int = 0
    layout: Layout = field(default=Layout((), ()), repr=False)
    model: _Flat | None = field(default=None, repr=False)
    runner: ModelRunner | None = field(default=None, repr=False)
    stream: int = field(default=0, repr=False)
    client_ids: npt.NDArray[np.int64] | None = field(default=None, repr=False)

    @property
    def params(self) -> _Flat:
        """The global parameters (d,)."""
        params = self._get_model()[: self.layout.size]
        params.setflags(write=False)
        return params

    @property
    def named_parameters(self) -> dict[str, _Flat]:
        """The global parameters by name, in their own shapes."""
        return self.layout.split_into_views(self.params)

    @property
    def examples(self) -> Examples:
        """The examples that `server.examples` takes from the clients for the server."""
        return self._get_runner().get_examples()

    def create_generator(self, purpose: str, *numbers: int) -> np.random.Generator:
        """Return a generator that depends only on the seed, the round and the arguments."""
        return rng.create_generator(self.seed, f"server {purpose}", self.round, self.stream, *numbers)

    def predict(self, x: npt.ArrayLike, params: npt.ArrayLike | None = None) -> Tensor:
        """Return the model's outputs for the inputs `x`, in evaluation mode and without gradients."""
        return self._get_runner().predict(self._with_buffers(params), x)

    def score(self, examples: Examples, params: npt.ArrayLike | None = None) -> dict[str, float]:
        """Return the task's `loss` and metrics, such as `accuracy`, on any examples.

        If each client scales its own label, only the test set and the server's examples have more than a `loss`.
        """
        return self._get_runner().score(self._with_buffers(params), examples)

    def train(self, params: npt.ArrayLike | None = None, *, client: int | None = None, **settings: Any) -> _Flat:
        """Train as a client would in this round, without hooks or clipping, and return the delta (d,).

        Parameters
        ----------
        params : the starting point.
        client : the ID of a client, on a copy of whose data to train. The default is the server's examples.
        settings : keys of the `client:` section to replace, such as `lr=0.01`.
        """
        if client is not None and self.client_ids is not None:
            if not 0 <= client < len(self.client_ids):
                raise ValueError(f"client must be between 0 and {len(self.client_ids) - 1}, got {client}")
            client = int(self.client_ids[client])
        return self._get_runner().train(self._with_buffers(params), self.round, client, settings)

    def create_module(self, params: npt.ArrayLike | None = None) -> Module:
        """Return a new `nn.Module` in evaluation mode, for a loop of your own. Changing it does not affect the run."""
        return self._get_runner().create_module(self._with_buffers(params))

    def read_parameters(self, module: Module) -> _Flat:
        """Return the parameters (d,) of a module from `create_module`."""
        return self._get_runner().read_parameters(module)

    def _with_buffers(self, params: npt.ArrayLike | None) -> _Flat:
        model = self._get_model()
        if params is None:
            return model
        if np.shape(params) != (self.layout.size,):
            raise ValueError(f"params must be of shape ({self.layout.size},), got shape {np.shape(params)}")
        return np.concatenate([np.asarray(params, np.float32), model[self.layout.size :]])

    def _get_model(self) -> _Flat:
        if self.model is None:
            raise ValueError(_NO_MODEL)
        return self.model

    def _get_runner(self) -> ModelRunner:
        if self.runner is None:
            raise ValueError(_NO_MODEL)
        return self.runner

    def __deepcopy__(self, memo: object) -> Self:
        return self


_NO_MODEL = (
    "the server has no model in this call, as in the probe, `fedsim check` or a Flower app; "
    "use the model only in a run, and declare needs = ('server_context',)"
)
NO_SERVER = ServerContext()
"""The context of a call outside a run."""


def predict_logits(server: ServerContext, x: npt.ArrayLike) -> Tensor:
    """Return the global model's outputs as one row of logits for each example, whatever scale the loss takes."""
    output = server.predict(x)
    rows = output.reshape(len(output), -1)
    outputs: Outputs | None = getattr(server.runner, "outputs", None)
    return rows if outputs is None else outputs.to_logits(rows)
