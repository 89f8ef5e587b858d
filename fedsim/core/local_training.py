"""The settings of local training: the `client:` section of a scenario."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Lt

from fedsim.core.client_hooks import BUILT_IN, AnyClientHooks, ClientHooks
from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.explicit_keys import TracksExplicitKeys
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.flower_project import Value, read_flower_project
from fedsim.core.objective import AnyObjective
from fedsim.core.schedule import AnySchedule
from fedsim.core.text_plan import TextPlan
from fedsim.core.training_method import AnyTrainingMethod, BuiltInTraining, get_catalog

Counts = npt.NDArray[np.int64]
BUILT_IN_STEP_OPTIONS = (
    *("momentum", "weight_decay", "proximal_mu", "lane", "lane_bytes"),
    *("optimizer", "nesterov", "betas", "eps", "clip_norm", "carry_batches"),
    *("precision", "accumulate", "gradient_checkpointing"),
)
"""Options of the built-in training step. They do not apply to custom training."""
LENGTH_OPTIONS = ("local_steps", "local_epochs", "batch_size")
"""Options that say how long a client trains. For a Flower app, they only state it for the simulated time."""
BATCH_OPTIONS = ("drop_last", "augment")
METHOD_OPTIONS = ("samples", "epsilon")
"""Options that only one training method accepts."""
_OPTIMIZERS = create_lazy_catalog("fedsim.optimizers", "name")
Beta = Annotated[float, Ge(0), Lt(1)]


@dataclass(frozen=True, eq=False)
class GroupLengths:
    """Client i trains for the (epochs, steps) in `lengths[labels[i]]`. (None, None) keeps those of `client`."""

    labels: Counts
    lengths: tuple[tuple[int | None, int | None], ...]


@dataclass(frozen=True, kw_only=True)
class LocalTrainingConfig(TracksExplicitKeys):
    """Local training: each client runs SGD or another optimizer on its own data, starting from the global model.

    Set either `local_steps` or `local_epochs`; the default is one epoch. With `local_epochs`, the examples are
    reshuffled for every epoch, and the last batch may be smaller. With `local_steps`, they are reshuffled whenever all
    have been used.

    Examples
    --------
        client: {local_steps: 5, batch_size: 32, lr: 0.1}
    """

    local_steps: Annotated[int, Ge(1)] | None = None
    """SGD steps per round."""
    local_epochs: Annotated[int, Ge(1)] | None = None
    """Passes over the client's examples per round."""
    batch_size: Annotated[int, Ge(1)] = 32
    """Examples per step. A client with fewer examples uses all of them."""
    lr: Annotated[float, Ge(0)] = 0.1
    """Learning rate of the first round. The default is the optimizer's: 0.1 for sgd, 0.001 for adam and adamw, and 0.01
    for adagrad. For a Flower app, it is the app's option `lr` or `learning-rate`."""
    lr_decay: Annotated[float, Gt(0)] = 1.0
    """Exponential decay: the learning rate of round r is lr * lr_decay**(r - 1). A shorthand for `schedule`."""
    momentum: Annotated[float, Ge(0), Lt(1)] = 0.0
    """Heavy-ball momentum for sgd. The momentum buffer is reset every round."""
    weight_decay: Annotated[float, Ge(0)] = 0.0
    """L2 coefficient added to every gradient. With adamw, each step shrinks the weights by lr * weight_decay instead.
    """
    proximal_mu: Annotated[float, Ge(0)] = 0.0
    """FedProx (Li et al. 2020, eq. 2): adds mu * (w - w_global) to every gradient."""
    lane: Annotated[int, Ge(1)] | Literal["auto"] = "auto"
    """How many clients train together in one batched operation. 1 trains them one at a time, and `auto` chooses from
    the model and the device type. With `kernel: graphs`, this is the largest number of slots.
    """
    lane_bytes: Annotated[int, Ge(1)] | None = None
    """Memory budget in bytes for `lane: auto`. The default depends only on the device type."""
    kernel: Literal["auto", "native", "torch", "graphs"] = "auto"
    """What computes local training and evaluation: `native` is fedsim's C library for CPUs, `torch` is PyTorch, and
    `graphs` is PyTorch with [CUDA graphs](how-to/gpus.md#train-many-clients-at-once). `auto` takes the faster of the
    first two that can run the model. They differ only in rounding.
    """
    timeout_s: Annotated[float, Gt(0)] | None = None
    """Time limit in seconds for one client's training. A client that exceeds it counts as failed."""
    optimizer: str = "sgd"
    """The local optimizer: sgd, adam, adamw or adagrad, computed as in torch.optim. Its state is reset every round,
    except in gossip, where each client keeps it.
    """
    nesterov: bool = False
    """Use Nesterov momentum with sgd."""
    betas: tuple[Beta, Beta] | None = None
    """Decay rates of the two moment estimates of adam and adamw. The default is [0.9, 0.999]."""
    eps: Annotated[float, Gt(0)] | None = None
    """Added to the denominator for stability. The default is 1e-8 for adam and adamw, and 1e-10 for adagrad."""
    clip_norm: Annotated[float, Gt(0)] | None = None
    """Clip each step's gradient to this L2 norm over all parameters. The clipped gradient includes FedProx's term, but
    not weight decay.
    """
    clip_update: Annotated[float, Gt(0)] | None = None
    """Clip each client's update to this L2 norm over all parameters. Aggregation, stored updates and control variates
    all use the clipped update, so this bounds a client's effect on a sum in which it has weight 1.
    """
    schedule: AnySchedule | None = None
    """Learning rate schedule, starting from `lr`. It advances by round, or by local step within each round."""
    work: AnyTrainingMethod = field(default_factory=BuiltInTraining, hash=False)
    """The local training method: `sgd`; `zeroth_order`, which sends a few scalars instead of a vector; or a custom
    class, `./work.py:Name`, given alone or as a mapping with its options.
    """
    samples: Annotated[int, Ge(1)] | None = None
    """Number of random directions that zeroth_order evaluates per round. The default is 8."""
    epsilon: Annotated[float, Gt(0)] | None = None
    """Size of zeroth_order's perturbation along each direction, forward and backward. The default is 0.001."""
    app: InputPath | None = None
    """Folder of a Flower app whose unchanged ClientApp does the training and loads its own data. It receives the
    model's `state_dict` as `arrays`, the client id as `partition-id`, and the number of clients as `num-partitions`.
    """
    run_config: Mapping[str, Value] = field(default_factory=dict, hash=False)
    """Overrides for the Flower app's options, as with `flwr run --run-config`."""
    train_config: Mapping[str, Value] = field(default_factory=dict, hash=False)
    """Values that the Flower app receives in `config`, in addition to `server-round` and the round's rate `lr`."""
    sizes: Literal["replies", "data"] = "replies"
    """Where `strategy.weights: examples` finds the sizes of a Flower app's clients: in the `num-examples` of their
    replies, for which each client trains once before the run, or in the scenario's `data`."""

    drop_last: bool = False
    """Drop the incomplete last batch of each pass. A client with fewer examples than `batch_size` still trains on one
    batch with all of them.
    """
    carry_batches: bool = False
    """Continue each client's shuffled pass where its last successful round ended, and reshuffle only when all examples
    have been used. By default, every round starts a new pass.
    """
    augment: tuple[Literal["crop", "crop_mean", "flip"], ...] = ()
    """Image augmentations, applied in the given order at every training step. `crop` pads with 4 black pixels and takes
    a random crop of the original size. `crop_mean` pads with the mean color of `data.normalise` instead. `flip` mirrors
    horizontally with probability 1/2. Beyond the image's edge, a cropped mask holds -100, which the built-in losses
    ignore but client hooks see. It holds 0 instead in a regression. It also does if the masks have no ignored pixels
    and the run has a custom loss, training loop or `ClientData`, which might not expect -100."""
    began_on_pytorch: bool = field(default=False, repr=False, metadata={"internal": True})
    """Whether `kernel: auto` must stay with PyTorch's kernels, because the run began on them or uses a GPU."""
    caches_features: bool = field(default=False, repr=False, metadata={"internal": True})
    """Whether clients may train on the cached features of a frozen backbone, because no hook needs their inputs."""
    has_plain_steps: bool = field(default=False, repr=False, metadata={"internal": True})
    """Whether it is known that no method runs Python code in each local step."""
    runs_hooks_in_turn: bool = field(default=False, repr=False, metadata={"internal": True})
    """Whether hooks change the loss or the gradient, and would gain nothing from PyTorch's lanes."""
    feature_layers: tuple[str | None, ...] = field(default=(), repr=False, metadata={"internal": True})
    """The `feature_layer` of each hook that has one."""
    tolerates_nonfinite: bool = field(default=False, repr=False, metadata={"internal": True})
    """Whether NaN and infinity make no client fail, because the run reports epsilon and a failure would reveal data."""
    text_plan: TextPlan | None = field(default=None, repr=False, metadata={"internal": True})
    """What a pretrained text model may skip, if that is known without trying the model."""
    group_lengths: GroupLengths | None = field(default=None, repr=False, metadata={"internal": True})
    """What named groups put in place of `local_steps` and `local_epochs`. Read it with `fedsim.core.group_lengths`."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """The precision of the forward and backward pass in training. bfloat16 uses PyTorch's autocast. The trained
    parameters, the loss, the optimizer and evaluation stay in float32.
    """
    accumulate: Annotated[int, Ge(1)] = 1
    """Gradient accumulation: each local step averages the gradients of this many batches. It sees
    batch_size * accumulate examples, but needs memory for only one batch.
    """
    gradient_checkpointing: bool = False
    """Compute the activations of each block again in the backward pass instead of storing them. This saves memory and
    costs one more forward pass. The blocks of a custom module are the elements of its ModuleList or Sequential.
    """
    hooks: tuple[AnyClientHooks, ...] = field(default=(), hash=False)
    """Code that runs on every client, in this order: each entry is a class derived from `ClientHooks`, as
    `./file.py:Name` or as a mapping with its `name` and options.
    """
    objective: AnyObjective | None = field(default=None, hash=False)
    """What clients minimize instead of the task's loss alone, such as `moon`. It works with any aggregation rule."""
    sam_rho: Annotated[float, Ge(0)] | None = None
    """FedSAM (Qu et al. 2022): every step uses the gradient at a point that lies this far uphill."""

    def __post_init__(self) -> None:
        """Fill in the optimizer's learning rate, and the training method's number of steps."""
        self.apply_implied_defaults()
        if self.work.default_steps is not None and self.local_steps is None and self.local_epochs is None:
            object.__setattr__(self, "local_steps", self.work.default_steps)

    @property
    def implied_defaults(self) -> Mapping[str, float]:
        """The optimizer's learning rate."""
        optimizer = _OPTIMIZERS().get(self.optimizer)
        return {} if optimizer is None else {"lr": optimizer.default_lr}

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        """Return the hooks that this section puts on the clients."""
        objective = () if self.objective is None else (self.objective,)
        sam = () if self.sam_rho is None else (BUILT_IN()["fedsam"](sam_rho=self.sam_rho),)
        return *objective, *sam, *self.hooks

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (option name, error message) for each conflict between the local training options."""
        if self.app is None:
            for key, default in (("run_config", {}), ("train_config", {}), ("sizes", "replies")):
                if getattr(self, key) != default:
                    yield key, "only applies to a Flower app; set client.app, or remove this key"
        elif not isinstance(self.work, BuiltInTraining):
            yield "work", "client.work and client.app both define the local training; remove one of them"
        unused_options: list[str] = []
        if not self.uses_built_in_training:
            unused_options += BUILT_IN_STEP_OPTIONS
            if self.app:
                unused_options += BATCH_OPTIONS
        for key in unused_options:
            if getattr(self, key) != getattr(LocalTrainingConfig, key):
                custom = "is not used by client.work, which has its own training step; remove this key"
                for_app = "does not apply to a Flower app, which has its own options; set them in client.run_config"
                yield key, for_app if self.app else custom
        for key in METHOD_OPTIONS:
            if getattr(self, key) is not None and key not in self.work.extra_keys:
                methods = " or ".join(name for name, method in get_catalog().items() if key in method.extra_keys)
                yield key, f"only applies to client.work: {methods}; select that method, or remove this key"
        if not isinstance(self.work, BuiltInTraining):
            yield from self.work.find_problems_in(self)
        if self.local_steps is not None and self.local_epochs is not None:
            yield "local_epochs", "give local_steps or local_epochs, not both"
        if self.has_per_step_lr and not self.uses_built_in_training:
            yield "schedule.by", "a per-step learning rate schedule needs built-in training; set `by: round`"
        if self.schedule is not None and self.lr_decay != 1.0:
            yield "schedule", "client.lr_decay and client.schedule both change the learning rate; remove one of them"
        if len(set(self.augment)) < len(self.augment):
            yield "augment", f"list each augmentation only once, got {', '.join(self.augment)}"

    def find_problems_in(self, folder: str) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if the Flower app in `client.app` is missing or does not accept the given options."""
        if self.app is None:
            return
        try:
            project = read_flower_project(resolve_path(self.app, folder))
        except ValueError as error:
            yield "app", str(error)
            return
        if project.client_app_file is None:
            module = project.client_app.partition(":")[0]
            yield "app", f"the ClientApp's module {module} was not found in {project.folder}"
        options = ", ".join(project.options) or "none"
        for key in self.run_config:
            if key not in project.options:
                yield f"run_config.{key}", f"the Flower app has no such option; it has {options}"
        for f in fields(self) if "lr" in self.train_config else ():
            if f.name in ("lr", "lr_decay", "schedule") and getattr(self, f.name) != f.default:
                yield f.name, "client.train_config.lr also sets the app's learning rate; remove one of them"

    def inputs(self, folder: str) -> Mapping[str, Mapping[str, Path]]:
        """Return the source files of the Flower app in `client.app`, which are hashed to identify the run."""
        return (
            {} if self.app is None else {"app": read_flower_project(resolve_path(self.app, folder)).list_source_files()}
        )

    @property
    def epochs(self) -> int | None:
        """The number of local epochs, or None if `local_steps` is set."""
        return None if self.local_steps is not None else (self.local_epochs or 1)

    @property
    def examples_per_step(self) -> int:
        """The number of examples in one full local step: the batch size times the number of accumulated batches."""
        return self.batch_size * self.accumulate

    @property
    def memory_saving_option(self) -> str | None:
        """The name of an enabled option that reduces RAM or GPU memory use, or None if there is none.

        An example is `accumulate`, for gradient accumulation. With such an option, clients train one at a time.
        """
        keys = {"precision": "float32", "accumulate": 1, "gradient_checkpointing": False}
        return next((key for key, default in keys.items() if getattr(self, key) != default), None)

    def count_steps(self, counts: Counts) -> Counts:
        """Return each client's number of local steps per round, given its number of examples in `counts`.

        >>> LocalTrainingConfig(batch_size=4, drop_last=True).count_steps(np.array([3, 4, 7, 8])).tolist()
        [1, 1, 1, 2]
        """
        if self.local_steps is not None:
            return np.full(len(counts), self.local_steps, np.int64)
        # A client with less than a full batch takes one step, and a client without examples takes none.
        full_batches = np.maximum(counts // self.examples_per_step, np.minimum(counts, 1))
        return (self.epochs or 1) * (full_batches if self.drop_last else -(-counts // self.examples_per_step))

    def get_lr(self, round: int, step: int = 1) -> float:
        """Return the clients' learning rate in the given round and local step. Rounds and steps are numbered from 1.

        >>> LocalTrainingConfig(lr=0.5, lr_decay=0.5).get_lr(3)
        0.125
        """
        if self.schedule is None:
            return self.lr * self.lr_decay ** (round - 1)
        return self.schedule.get_lr(self.lr, step if self.schedule.by == "step" else round)

    @property
    def uses_built_in_training(self) -> bool:
        """Whether clients use fedsim's own training loop, not another method (`client.work`) or a Flower app."""
        return isinstance(self.work, BuiltInTraining) and self.app is None

    @property
    def has_constant_lr(self) -> bool:
        """Whether the clients' learning rate is the same in every round. It may still change within a round."""
        if self.schedule is None:
            return self.lr_decay == 1.0 or self.lr == 0.0
        return self.schedule.by == "step" or self.schedule.kind == "constant"

    @property
    def has_per_step_lr(self) -> bool:
        """Whether the learning rate changes within a round."""
        return self.schedule is not None and self.schedule.by == "step"
