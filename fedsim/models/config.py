"""Base classes of model configs. A config builds a PyTorch module and says which kernel can train it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import Ge

from fedsim.core import Layout
from fedsim.core.config.plain import LATER
from fedsim.core.contracts import Parameters
from fedsim.models.lora import Lora, find_lora
from fedsim.models.lora.factors import factor_suffix
from fedsim.models.starting import Init, Weights, draw_initial_parameters

if TYPE_CHECKING:
    from torch import nn

Width = Annotated[int, Ge(1)]
BufferMode = Literal["average", "local", "frozen"]


@dataclass(frozen=True, kw_only=True)
class Model(ABC):
    """The options of one model. Each concrete class declares its scenario name as `name: Literal["..."]`.

    A model's file imports torch only inside `module`, so that reading a scenario does not import torch.
    """

    name: str
    """The name of the model."""

    trained_by: ClassVar[Literal["stack", "vmap", "quadratic", "sequential"]] = "vmap"
    """The kernel that trains several clients at once: `stack` for linear layers with ReLU between them, `vmap` for any
    other module, and `quadratic` for the model `point`. A model that is known to need `sequential` is not tested for
    batched training.
    """
    convolves: ClassVar[bool] = False
    """Whether the model is convolutional. It then needs images (channels, height, width) with sides of at least
    `smallest_side`, and on a CPU it trains with the kernels for convolutions."""

    tokens: ClassVar[bool] = False
    """Whether the inputs are token ids. The other built-in models receive integer features as float32."""
    brought: ClassVar[bool] = False
    """Whether the module is user code. It may then have buffers, frozen parameters and random draws, and fedsim chooses
    its kernel by trying it on a few examples."""

    @property
    def buffer_mode(self) -> BufferMode:
        """How buffers are aggregated. The built-in models have no buffers."""
        return "average"

    @property
    def keeps_values(self) -> bool:
        """Whether the module's own initial weights are used. It is then built with seeded generators."""
        return self.brought

    @property
    def saves_frozen_tensors(self) -> bool:
        """Whether params.npz also holds the tensors that training does not change."""
        return True

    @property
    def start_file(self) -> Weights | None:
        """The file with the initial weights, or None."""
        return None

    def with_files(self, folder: str) -> Model:
        """Return the config with its files read from `folder`, so that hosts do not need to read them."""
        return self

    def find_head(self, module: nn.Module) -> tuple[str, ...]:
        """Return the names of the submodules that train in full when the model has LoRA adapters."""
        return ()

    @property
    def private_patterns(self) -> tuple[str, ...]:
        """Patterns over the names of the tensors that stay with each client, under any `personal:` section."""
        lora = find_lora(self)
        private = None if lora is None else lora.variant.private
        return () if private is None else (f"*{factor_suffix(private)}",)

    @property
    def smallest_side(self) -> int:
        """The smallest image side that a convolutional model accepts."""
        return 1

    @abstractmethod
    def module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Return the module, which maps (B, *input_shape) to (B, num_outputs). `start` gives its initial weights.

        Raises
        ------
        ScenarioError : the model does not accept examples of this shape.
        """

    @abstractmethod
    def start(self, layout: Layout, seed: int, *numbers: int, own: Parameters | None = None) -> Parameters | None:
        """Return the initial parameters (d,) for (seed, numbers), or None to use the module's own values.

        In gossip with independent initialization, `numbers` holds the node. `own` (d,) holds the module's own values if
        `keeps_values` is true.
        """


@dataclass(frozen=True, kw_only=True)
class Network(Model):
    """A neural network. Its initial weights are drawn at random, taken from the module, or loaded from a file."""

    init: Init | Weights = "glorot"
    """The initial weights. glorot (also called xavier), kaiming and caffe_xavier draw the weights and set the biases to
    zero. torch applies PyTorch's default for linear layers to every layer. kaiming_hidden is kaiming with torch for
    the last layer. module keeps the module's own seeded initialization. `{file: w.safetensors}` loads a file."""
    save: Literal["all", "trainable"] = field(default="all", metadata=LATER)
    """What params.npz holds: the whole `state_dict`, or only the trainable parameters and the aggregated buffers. A
    custom module that has a parameter `save` or `**kwargs` receives this key instead."""

    @property
    def saves_frozen_tensors(self) -> bool:
        """Whether params.npz also holds the tensors that training does not change."""
        return self.save == "all" or any(option.name == "save" for option in getattr(self, "passed", ()))

    @property
    def keeps_values(self) -> bool:
        """Whether the module's own initial weights are used."""
        return self.brought or self.init == "module" or self.start_file is not None

    @property
    def start_file(self) -> Weights | None:
        """The file with the initial weights, or None."""
        return self.init if isinstance(self.init, Weights) else None

    def with_files(self, folder: str) -> Network:
        """Return the config with the content of its init file, if it has one."""
        return self if self.start_file is None else replace(self, init=self.start_file.read(folder))

    def start(self, layout: Layout, seed: int, *numbers: int, own: Parameters | None = None) -> Parameters | None:
        """Draw the initial parameters (d,) as `init` says, or return None to use the module's own values."""
        if isinstance(self.init, Weights) or self.init == "module":
            return None
        return draw_initial_parameters(self.init, layout, seed, *numbers, own=own)


@dataclass(frozen=True, kw_only=True)
class OwnModule(Network):
    """A custom model: any `nn.Module`, which may have buffers, frozen parameters and dropout."""

    init: Init | Weights = "module"
    """The initial weights. module keeps the module's own seeded initialization. glorot, xavier, torch, kaiming,
    kaiming_hidden and caffe_xavier draw all trainable parameters again. `{file: w.safetensors}` loads a file."""
    buffers: BufferMode = "average"
    """How to treat running statistics and other buffers. average takes the mean over the participants, with the
    objective weights. local keeps each client's own buffers, as in FedBN (Li et al. 2021). frozen keeps the initial
    values."""
    lora: Lora | None = field(default=None, metadata=LATER)
    """Freeze the module and train low-rank adapters on its linear layers. A module that has a parameter `lora` or
    `**kwargs` receives this key instead."""
    brought: ClassVar[bool] = True

    @property
    def buffer_mode(self) -> BufferMode:
        """How buffers are aggregated."""
        return self.buffers
