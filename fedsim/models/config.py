"""The base classes of model configs. A model config builds a PyTorch module and creates its initial weights."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from annotated_types import Ge

from fedsim.core import ClientHooks, Layout
from fedsim.core.contracts import Parameters
from fedsim.models.initialization import InitScheme, WeightsFile, draw_initial_parameters
from fedsim.models.lora import Lora, find_lora
from fedsim.models.lora.client_ranks import create_lora_hooks
from fedsim.models.lora.factors import find_tensors_frozen_in_round, get_factor_name_suffix

if TYPE_CHECKING:
    import numpy.typing as npt
    from torch import nn

LayerWidth = Annotated[int, Ge(1)]
BufferMode = Literal["average", "local", "frozen", "reset"]


@dataclass(frozen=True, kw_only=True)
class Model(ABC):
    """The base class of model configs, which hold the options under `model:` and build a PyTorch module.

    A subclass declares its name in a scenario as `name: Literal["..."]`, and implements `build_module` and
    `create_initial_parameters`. It imports torch only inside `build_module`, so that reading a scenario does not import
    torch.

    Attributes
    ----------
    name : the value of `model.name` that selects the model.

    Examples
    --------
    This line of a scenario selects the subclass `Mlp`:

        model: {name: mlp, hidden: [64, 32]}
    """

    name: str
    """The name of the model."""
    numbered_inputs: tuple[tuple[int, int], ...] = field(default=(), repr=False, metadata={"internal": True})
    """The position and the number of values of each input in `data.ids`, once the data are loaded."""

    training_kernel_name: ClassVar[Literal["dense", "vmap", "quadratic", "sequential"]] = "vmap"
    """The implementation of batched local training (the kernel) that suits the model: `dense` for linear layers with
    ReLU between them, `vmap` for any other module, and `quadratic` for the model `point`. With `sequential`, clients
    train one at a time, and fedsim does not try to batch them."""
    is_convolutional: ClassVar[bool] = False
    """Whether the model is convolutional. It then needs images (channels, height, width) of a minimum size, and on a
    CPU it uses the training code that is optimized for convolutions."""

    takes_token_ids: ClassVar[bool] = False
    """Whether the model's inputs are token ids. Other built-in models receive integer features as float32."""
    is_custom_module: ClassVar[bool] = False
    """Whether the module is treated as user code. It may then have buffers, frozen parameters and dropout, and fedsim
    runs it on a few examples to choose how to train it."""

    @property
    def buffer_mode(self) -> BufferMode:
        """How the module's buffers, such as BatchNorm statistics, are aggregated."""
        return "average"

    @property
    def uses_module_initialization(self) -> bool:
        """Whether training starts from the weights that the PyTorch module's constructor sets.

        If true, fedsim seeds the random generators before it builds the module. If false, fedsim draws the weights
        itself.
        """
        return self.is_custom_module

    @property
    def saves_frozen_tensors(self) -> bool:
        """Whether the saved model (params.npz) also holds the frozen tensors, which training does not change."""
        return True

    @property
    def initial_weights_source(self) -> WeightsFile | None:
        """The file from which the model's initial weights are loaded, or None if there is none."""
        return None

    def resolve_files(self, folder: str) -> Model:
        """Return a copy of this model config that also holds the content of its files, such as the initial weights.

        Worker processes receive the copy, so they need not read the files themselves. File paths in the config are
        relative to `folder`.
        """
        return self

    def find_head_modules(self, module: nn.Module) -> tuple[str, ...]:
        """Return the names of the submodules, such as a classifier head, whose own weights train when LoRA is used."""
        return ()

    @property
    def private_tensor_patterns(self) -> tuple[str, ...]:
        """The name patterns of the model's tensors that each client keeps private and never sends to the server.

        An example is the LoRA factor B in FedSA-LoRA. These tensors are private regardless of the scenario's
        personalization settings.
        """
        lora = find_lora(self)
        private = None if lora is None else lora.method_implementation.private_factor
        return () if private is None else (f"*{get_factor_name_suffix(private)}",)

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        """Return the hooks that the model needs on the clients, such as that of LoRA's `client_ranks`."""
        return create_lora_hooks(find_lora(self))

    def find_paused_tensors(self, layout: Layout, round: int) -> frozenset[int]:
        """Return the indices of the tensors that do not train in a round, such as one of RoLoRA's factors."""
        return find_tensors_frozen_in_round(find_lora(self), layout, round)

    def read_frozen_factors(self, module: nn.Module) -> dict[str, npt.NDArray[Any]]:
        """Return the LoRA factors that never train, by name."""
        from fedsim.models.lora.layers import read_frozen_factors

        return {} if find_lora(self) is None else read_frozen_factors(module)

    def check_can_train(self) -> None:  # noqa: B027 - most models can
        """Raise an error if the module that `build_module` returns would predict correctly, but train wrongly."""

    def avoid_gpu_waits(self, module: nn.Module) -> None:  # noqa: B027 - most models never wait
        """Change the module so that its training steps read no value from the GPU."""

    @property
    def min_image_side(self) -> int:
        """The smallest image height and width that a convolutional model accepts."""
        return 1

    @abstractmethod
    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build the PyTorch module, which maps inputs (batch, *input_shape) to outputs (batch, num_outputs).

        Its initial weights come from `create_initial_parameters`.

        Raises
        ------
        ScenarioError : the model does not accept examples of this shape.
        """
        raise NotImplementedError

    @abstractmethod
    def create_initial_parameters(
        self, layout: Layout, seed: int, *numbers: int, module_values: Parameters | None = None
    ) -> Parameters | None:
        """Return the model's initial parameters as a flat vector, or None to keep the module's own initialization.

        Parameters
        ----------
        layout : the names and shapes of the parameters.
        seed : the run's seed.
        numbers : extra integers that are mixed into the seed. In gossip training, passing a client's index gives that
            client its own initial parameters.
        module_values : the module's own initial parameters as a flat vector, if `uses_module_initialization` is true.
        """
        raise NotImplementedError


@dataclass(frozen=True, kw_only=True)
class NeuralNetwork(Model):
    """The base class of neural network configs, whose option `init` says how the weights are initialized."""

    init: InitScheme | WeightsFile = "glorot"
    """How the weights are initialized. `glorot` (also called `xavier`), `kaiming` and `caffe_xavier` draw the weights
    and set the biases to zero. `torch` applies PyTorch's default for linear layers to every layer. `kaiming_hidden` is
    `kaiming`, but with `torch` for the last layer. `module` keeps the module's own seeded initialization. `{file:
    w.safetensors}` loads a file."""
    save: Literal["all", "trainable"] = "all"
    """What the saved model (params.npz) holds: the whole `state_dict`, or only the trainable parameters and the
    aggregated buffers. A custom module that has a parameter `save` or `**kwargs` receives this key instead."""

    @property
    def saves_frozen_tensors(self) -> bool:
        """Whether the saved model (params.npz) also holds the frozen tensors, which training does not change."""
        return self.save == "all" or any(option.name == "save" for option in getattr(self, "passed", ()))

    @property
    def uses_module_initialization(self) -> bool:
        """Whether training starts from the weights that the PyTorch module's constructor sets.

        If false, fedsim draws the initial weights itself.
        """
        return self.is_custom_module or self.init == "module" or self.initial_weights_source is not None

    @property
    def initial_weights_source(self) -> WeightsFile | None:
        """The file from which the model's initial weights are loaded, or None if there is none."""
        return self.init if isinstance(self.init, WeightsFile) else None

    def resolve_files(self, folder: str) -> NeuralNetwork:
        """Read the file of initial weights, if any, and return a copy of the model config that includes its content."""
        return (
            self
            if self.initial_weights_source is None
            else replace(self, init=self.initial_weights_source.read(folder))
        )

    def create_initial_parameters(
        self, layout: Layout, seed: int, *numbers: int, module_values: Parameters | None = None
    ) -> Parameters | None:
        """Draw the network's initial parameters as a flat vector, with the scheme that `model.init` names.

        Return None if the PyTorch module's own initial weights are to be used.
        """
        if isinstance(self.init, WeightsFile) or self.init == "module":
            return None
        return draw_initial_parameters(self.init, layout, seed, *numbers, module_values=module_values)


@dataclass(frozen=True, kw_only=True)
class CustomModel(NeuralNetwork):
    """A custom model: any `nn.Module`, which may have buffers, frozen parameters and dropout."""

    init: InitScheme | WeightsFile = "module"
    """How the weights are initialized. `module` keeps the module's own seeded initialization. `glorot`, `xavier`,
    `torch`, `kaiming`, `kaiming_hidden` and `caffe_xavier` draw all trainable parameters again. `{file: w.safetensors}`
    loads a file."""
    buffers: BufferMode = "average"
    """How to treat BatchNorm statistics and other buffers. `average` takes the mean over the participants, with the
    clients' weights in the objective. `local` keeps each client's own buffers, as in FedBN (Li et al. 2021). `frozen`
    keeps the initial values, and trains with them. `reset` keeps them too, but trains with batch statistics."""
    lora: Lora | None = None
    """Freeze the module and train low-rank adapters on its linear layers. A module that has a parameter `lora` or
    `**kwargs` receives this key instead."""
    is_custom_module: ClassVar[bool] = True

    @property
    def buffer_mode(self) -> BufferMode:
        """How the module's buffers, such as BatchNorm statistics, are treated: `average`, `local` or `frozen`."""
        return self.buffers
