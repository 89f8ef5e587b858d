"""The base class of the models `lstm` and `gru`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import Ge

from fedsim.core import ScenarioError
from fedsim.models.config import LayerWidth, NeuralNetwork
from fedsim.models.initialization import InitScheme, WeightsFile

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True)
class SequenceForm:
    """What a recurrent network takes from the loaded data.

    Attributes
    ----------
    vocabulary : None for a series of numbers.
    padding : the token that fills the end of short rows.
    outputs_per_step : None if only the last step has outputs.
    """

    vocabulary: int | None = None
    padding: int | None = None
    outputs_per_step: int | None = None
    channels_first: bool = False


@dataclass(frozen=True, kw_only=True)
class RecurrentNetwork(NeuralNetwork):
    """An embedding if the inputs are tokens, PyTorch's recurrent layers, and a linear output layer."""

    init: InitScheme | WeightsFile = "module"
    """How the weights are initialized. `module` is PyTorch's default for each layer. The other choices are as for
    `mlp`."""
    hidden: LayerWidth = 64
    """The number of units in each recurrent layer."""
    layers: LayerWidth = 1
    """The number of recurrent layers."""
    embedding: LayerWidth | None = None
    """The dimension of the token embedding. The default is 16. A series of numbers has no embedding."""
    vocabulary: LayerWidth | None = None
    """The number of tokens in the embedding. The default covers the data."""
    outputs: Literal["all", "last"] | None = None
    """Which steps have an output. The default is `all` if each step has a class as its target, and otherwise `last`."""
    padding: Annotated[int, Ge(0)] | Literal["auto", "none"] = "auto"
    """The token that fills the end of short rows. With `outputs: last`, a row is read at its last other token. `auto`
    looks for a token that, once it occurs, repeats to the end of the row, and is far rarer at the row's other end, such
    as 0 in `[3, 4, 0, 0]` and `[5, 0, 0, 0]`."""
    form: SequenceForm | None = field(default=None, metadata={"internal": True})

    layer_class: ClassVar[Literal["LSTM", "GRU"]]
    # The trial of a custom module finds out which kernels can run PyTorch's fused layers.
    is_custom_module: ClassVar[bool] = True

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the network for tokens (batch, time) or for a series (batch, time, sensors)."""
        from torch import nn

        from fedsim.models.modules.recurrent import RecurrentModule

        if len(input_shape) > 2:
            raise ScenarioError(
                f"model.name: {self.name} needs tokens (time,) or a series (time, sensors), but an example has the "
                f"shape {input_shape}; reshape the data, or choose another model"
            )
        form = self.form or SequenceForm(
            vocabulary=(self.vocabulary or num_outputs) if len(input_shape) == 1 else None,
            padding=self.padding if isinstance(self.padding, int) else None,
            outputs_per_step=num_outputs if self.outputs == "all" else None,
        )
        width = 1
        sensor_axis = None
        if form.vocabulary:
            width = self.embedding or 16
        elif len(input_shape) == 2:
            sensor_axis = 1 if form.channels_first else 2
            width = input_shape[sensor_axis - 1]
        return RecurrentModule(
            nn.Embedding(form.vocabulary, width) if form.vocabulary else None,
            getattr(nn, self.layer_class)(width, self.hidden, self.layers, batch_first=True),
            nn.Linear(self.hidden, form.outputs_per_step or num_outputs),
            sensor_axis=sensor_axis,
            all_steps=form.outputs_per_step is not None,
            padding=form.padding,
        )
