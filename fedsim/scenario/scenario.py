"""`Scenario`: the immutable configuration of a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal

from annotated_types import Ge, Gt, Le, Lt, MaxLen, MinLen

from fedsim import data, models
from fedsim.attacks import AnyAttack
from fedsim.compression import AnyCodec
from fedsim.core import ClientData, LocalTrainingConfig
from fedsim.core.config.serialization import NamedSections
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.errors import raise_first_problem
from fedsim.core.personalization import AnyPersonalMethod, PersonalMethod
from fedsim.core.strategy_traits import read_traits
from fedsim.data import plugin as data_plugin
from fedsim.data.regrouping import pool_examples, pool_training_examples, share_test_set
from fedsim.data.reserved_tests import keep_part_of_test_set
from fedsim.metrics import MetricsConfig
from fedsim.models import plugin as model_plugin
from fedsim.participation import AnyParticipation, Participation
from fedsim.participation.buffered.config import AnyServer, BufferedServer, RoundServer
from fedsim.participation.devices import Devices
from fedsim.participation.faults import Faults
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.participation.named_groups import NamedGroup, combine_devices, combine_participation
from fedsim.participation.processes.full import Full
from fedsim.personal.local import LocalOnly
from fedsim.privacy.central import CentralPrivacy
from fedsim.privacy.config import AnyPrivacy, ClientSidePrivacy, Privacy
from fedsim.scenario.card import Card
from fedsim.scenario.checks.search_space import ParsedHyperparameterSearch
from fedsim.scenario.checks.strategy.gossip import fit_to_codec
from fedsim.scenario.figure import Figure
from fedsim.scenario.history import History
from fedsim.scenario.section_types import DataSection, ModelSection
from fedsim.scenario.sections import (
    DEFAULT_HOSTS,
    DEFAULT_NODES,
    AnyStrategy,
    AutoEngine,
    CheckpointConfig,
    EarlyStoppingConfig,
    Engine,
    EvaluationConfig,
    MemoryOptions,
    MultiprocessEngine,
    ProbeConfig,
    RayEngine,
    watch_score,
)
from fedsim.scenario.splits import load_split_data
from fedsim.scenario.tuning import Tuning
from fedsim.scenario.yaml_tree import MappingNode
from fedsim.strategies.fedavg import FedAvg
from fedsim.task import LearningTask
from fedsim.task.pytorch_losses import find_target_kind

STUDY_SECTIONS = frozenset({"compare", "across", "seeds", "tune", "sweep", "card", "figure"})
"""The scenario sections that describe a set of runs (a study), such as a sweep. A single run ignores them."""


@dataclass(frozen=True, kw_only=True)
class Variant:
    """An entry of `compare:` that overrides some keys of the scenario, under its own name.

    For example: `compare: [fedavg, {name: small steps, client: {lr: 0.01}}]`.

    Attributes
    ----------
    position : the entry's index in the list.
    name : the entry's label in tables and plots.
    overridden_keys : the dotted keys that the entry overrides.
    scenario : the complete scenario with the overrides applied.
    """

    position: int
    name: str
    overridden_keys: tuple[str, ...]
    scenario: Scenario


@dataclass(frozen=True, kw_only=True)
class Setting:
    """One combination of the values under `across:`: its name on each axis, and the scenario with these values."""

    values: Mapping[str, str]
    scenario: Scenario

    @property
    def label(self) -> str:
        """The values as one line, such as `dataset=Digits, data.partition.alpha=0.1`."""
        return ", ".join(f"{axis}={value}" for axis, value in self.values.items())

    @property
    def name(self) -> str:
        """The values without their axes, such as `Digits, 0.1`."""
        return ", ".join(self.values.values())


@dataclass(frozen=True, kw_only=True)
class ScenarioOrigin:
    """The parsed YAML from which a scenario was loaded, with line numbers and without default values.

    It is kept to locate later errors in the user's file, and to apply further overrides.
    """

    file: str
    folder: str
    tree: MappingNode
    variants: tuple[Variant, ...] = ()
    search: ParsedHyperparameterSearch | None = None
    labels: Mapping[int, str] = field(default_factory=dict)
    """The `label` of each entry of `compare:` that has one, by position."""
    settings: tuple[Setting, ...] = ()
    history: History = field(default_factory=History)
    filled_engine: Engine | None = None
    """The scenario's engine, if loading chose its `nodes` for this machine's GPUs."""
    supplied_by_auto: tuple[str, ...] | None = None
    """The keys that `strategy: auto` filled in, or None for another strategy."""


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """The configuration of one simulation: data, model, client participation, strategy, engine and outputs.

    Create one with `load` or `from_dict`, which validate it. A minimal scenario file is
    `{name: demo, rounds: 5, data: {dataset: digits, clients: 4}, model: linear}`.
    """

    name: Annotated[str, MinLen(1), MaxLen(200)]
    """The scenario's name. Folder names use a lowercase ASCII form of it."""
    seed: Annotated[int, Ge(0), Le(2**63 - 1)] = 0
    """The seed from which every random draw of the run is derived."""
    rounds: Annotated[int, Ge(1), Le(10**9)]
    """The number of training rounds."""
    data: Annotated[
        DataSection,
        OneOf(
            "dataset",
            data.get_catalog,
            data_plugin.EXTENSION_POINT,
            packages=("fedsim.data", "fedsim.data.fetched", "fedsim.data.images"),
        ),
    ]
    """The dataset and its partition over the clients."""
    model: Annotated[
        ModelSection, OneOf("name", models.get_catalog, model_plugin.EXTENSION_POINT, packages=("fedsim.models",))
    ]
    """The model that the clients train."""
    client: LocalTrainingConfig = field(default_factory=LocalTrainingConfig)
    """Local training: what each participating client does in a round."""
    participation: AnyParticipation = field(default_factory=Full)
    """Client availability and sampling: which clients participate in each round."""
    strategy: AnyStrategy = field(default_factory=FedAvg)
    """The aggregation strategy: how the server turns the clients' updates into a model update."""
    evaluate: EvaluationConfig = field(default_factory=EvaluationConfig)
    """When and on which data the global model is evaluated."""
    engine: Engine = field(default_factory=AutoEngine)
    """Where the clients train: in one process, in worker processes, or on Ray or Flower. On CPUs, only `nodes` affects
    the results."""
    metrics: MetricsConfig = field(default_factory=MetricsConfig)
    """Where metrics are written: the results database and experiment trackers."""
    checkpoint: CheckpointConfig | None = None
    """When checkpoints are saved. With null, a checkpoint is saved only when the run is interrupted."""
    on_client_error: Literal["fail", "drop"] = "fail"
    """What to do if a client raises an error or returns an invalid update: `fail` stops the run, and `drop` counts the
    client as crashed and continues without it.
    """
    on_divergence: Literal["stop", "continue"] = "stop"
    """Whether to stop or continue when the global model contains NaN or infinity."""
    stop: EarlyStoppingConfig | None = None
    """Early stopping: conditions that end the run before its last round."""
    probe: ProbeConfig | None = None
    """Periodically estimate the bias and variance of the server's update."""
    devices: Devices | None = None
    """The speed of the clients' devices, and how the server handles stragglers."""
    faults: Faults | None = None
    """Inject random client crashes, lost messages and NaN updates. Set `on_client_error: drop` to continue without the
    affected clients."""
    task: LearningTask | None = None
    """The loss function and the evaluation metrics. The default depends on the type of the targets."""
    uplink: AnyCodec | None = None
    """Compression of the updates that clients send. With null, they are not compressed."""
    memory: MemoryOptions = field(default_factory=MemoryOptions)
    """How each client's last update is stored, for strategies that use it."""
    validation: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's training examples to hold out at random as a validation set. It replaces the test
    set in evaluations, so that you can tune hyperparameters without the test set. With null, nothing is held out.
    """
    pooled: bool | Literal["reference"] = False
    """Give the training examples of all clients to a single client. With `reference`, which the entry `centralized` of
    `compare:` sets, nothing counts as traffic, and `evaluate.clients` scores the model on each original client."""
    compare: Annotated[tuple[AnyStrategy, ...], MinLen(1)] | None = None
    """The strategies and variants that `fedsim compare` runs under the same client availability. A variant has its own
    name and overrides any keys of the scenario: `{name: "all, x10", strategy: {name: fedavg}, client: {lr: 0.05}}`.
    A strategy can override keys too, next to its options: `{name: fedstale, beta: 0.3, client: {lr: 0.01}}`.
    An entry's `label` names it in figures and in the main table. `centralized` and `local` are ready-made entries.
    """
    across: Annotated[Mapping[str, Any], MinLen(1)] | None = None
    """The settings in which `fedsim compare` runs every entry: a list of values for each dotted key, as in
    `data.partition.alpha: [0.1, 1]`, or named groups of keys, as in `dataset: [{name: Digits, data.dataset: digits,
    model: linear}, ...]`. See [the guide](how-to/tables-and-figures.md).
    """
    seeds: (
        Annotated[int, Ge(1), Le(100_000)]
        | Annotated[tuple[Annotated[int, Ge(0), Le(2**63 - 1)], ...], MinLen(1)]
        | None
    ) = None
    """The seeds of a comparison: their number, counted up from `seed`, or a list. `--seeds` takes precedence. With
    null, there are five.
    """
    tune: Tuning | None = None
    """Tuning before a comparison: with `auto`, each method searches for its best rates. See
    [the guide](how-to/compare-and-tune.md).
    """
    sweep: Annotated[Mapping[str, Annotated[tuple[Any, ...], MinLen(1)]], MinLen(1)] | None = None
    """A list of values for each dotted key; `fedsim sweep` runs all combinations. With `search: tpe` or
    `search: random`, it runs a hyperparameter search instead, which also accepts ranges:
    `client.lr: {low: 0.001, high: 1, log: true}`. See [the guide](how-to/compare-and-tune.md).
    """
    card: Card | None = None
    """Describes a paper's experiment for `fedsim reproduce`: the source, the claims to test and a shorter version."""
    figure: Figure | None = None
    """The plot that `fedsim figure` draws, and that `compare` and `sweep` write to figure.pdf."""
    server: AnyServer = field(default_factory=RoundServer)
    """How the server waits for clients: in synchronous rounds (`rounds`), or asynchronously with a buffer of updates
    (`buffered`)."""
    folder: str = "."
    """The folder that relative input paths are resolved against. The default is the folder of the scenario file."""
    origin: ScenarioOrigin | None = field(default=None, compare=False, repr=False, metadata={"internal": True})

    personal: AnyPersonalMethod | None = None
    """Personalization: each client keeps some layers, or a second model. With null, all clients use the global model.
    See [the guide](how-to/personalization.md).
    """
    attack: AnyAttack | None = None
    """Clients that send false updates. With null, all are honest. See [the guide](how-to/attacks.md)."""

    privacy: AnyPrivacy | None = None
    """Differential privacy: DP-SGD, or noise on each client's update or on the server's sum. See
    [the guide](how-to/differential-privacy.md).
    """

    groups: Annotated[Mapping[str, NamedGroup], NamedSections] | None = field(default=None, hash=False)
    """Named groups of clients, each with its own results. A group may set its availability, speeds and local steps:
    `{hospitals: {size: 5, participation: full}, phones: {client: {local_steps: 2}}}`. Their order counts.
    """

    branch: str | None = None
    """Written by `fedsim branch`: the round after which the run left its parent, and the values that it changed there.
    It keeps a branch apart from ordinary runs. See [the guide](how-to/branch-a-run.md).
    """

    data_seed: Annotated[int, Ge(0), Le(2**63 - 1)] | None = None
    """The seed that draws the data's splits, their partition and the held-out clients, instead of `seed`. A tuned study
    sets it if clients are scored on their own examples, and a warm start takes it from its source.
    """

    def __post_init__(self) -> None:
        """Fix the groups' order, and the defaults that depend on another section."""
        if self.uplink is not None:
            object.__setattr__(self, "strategy", fit_to_codec(self.strategy, self.uplink))
            if self.compare is not None:
                object.__setattr__(self, "compare", tuple(fit_to_codec(one, self.uplink) for one in self.compare))
        if self.groups is not None:
            object.__setattr__(self, "groups", NamedSections(self.groups) or None)
        if self.stop is not None and self.task is not None:
            object.__setattr__(self, "stop", watch_score(self.stop, self.task))
        privacy = self.privacy
        if isinstance(privacy, ClientSidePrivacy) and privacy.noise == "auto" and privacy.planned_rounds is None:
            object.__setattr__(self, "privacy", replace(privacy, planned_rounds=self.rounds))

    @property
    def effective_data_seed(self) -> int:
        """`data_seed`, or else `seed`."""
        return self.seed if self.data_seed is None else self.data_seed

    @property
    def reference(self) -> Literal["centralized", "local"] | None:
        """Which reference of a comparison this is, if any."""
        if self.pooled == "reference":
            return "centralized"
        return "local" if isinstance(self.personal, LocalOnly) and self.personal.reference else None

    @property
    def held_out_fraction(self) -> float | None:
        """`evaluate.held_out`, unless pooling has already removed the examples of those clients."""
        return None if self.reference == "centralized" else self.evaluate.held_out

    @property
    def effective_participation(self) -> Participation:
        """`participation`, combined with what `groups` say about availability."""
        if self.reference == "local":
            return Full()
        return combine_participation(self.participation, self.groups)

    @property
    def effective_devices(self) -> Devices | None:
        """`devices`, or their defaults if only `groups` have speeds."""
        return None if self.reference == "local" else combine_devices(self.devices, self.groups)

    @property
    def effective_privacy(self) -> Privacy | None:
        """`privacy`, or the `central` that `client.clip_update`, `server_noise` and `dp_delta` stand for."""
        rule = self.strategy
        clip = self.client.clip_update
        if self.privacy is None and isinstance(rule, FedAvg) and rule.server_noise and clip is not None:
            return CentralPrivacy(clip=clip, noise=rule.server_noise, delta=rule.dp_delta)
        return self.privacy

    @property
    def personalization(self) -> PersonalMethod | None:
        """The personalization method of the run, or None if all clients use the global model.

        The method comes from the scenario's `personal:` section. Without that section, a model can still declare some
        parameters private. Each client then keeps its own copy of those parameters and trains as usual.
        """
        if self.personal is None and self.model.private_tensor_patterns:
            return PersonalMethod(method="private parameters")
        return self.personal

    @property
    def personal_epochs(self) -> int:
        """The number of fine-tuning epochs before a client's personal model is evaluated.

        It is `evaluate.personal_epochs` if that is set, and otherwise the default of the personalization method.
        """
        return self.evaluate.personal_epochs or (0 if self.personal is None else self.personal.fine_tune_epochs)

    @property
    def num_clients(self) -> int | None:
        """The number of clients, or None if it is known only after loading the data."""
        return 1 if self.pooled else self.data.num_clients

    @property
    def buffered_server(self) -> BufferedServer | None:
        """The scenario's `server:` options if the server is asynchronous (buffers client updates), else None."""
        return self.server if isinstance(self.server, BufferedServer) else None

    @property
    def loss_target_kind(self) -> str | None:
        """The kind of training targets that `task.loss` or the model asks for, or None if the targets decide."""
        if self.task is not None and self.task.loss is not None:
            return find_target_kind(self.task.loss)
        return "numbers" if self.implies_regression else None

    @property
    def implies_regression(self) -> bool:
        """Whether the model is `linear-regression`, and `task` says nothing of a loss or of classes."""
        task = self.task or LearningTask()
        if self.model.name != "linear-regression" or (task.loss, task.positive, task.ignore_index) != (None,) * 3:
            return False
        return all("numbers" in metric.supported_output_kinds for metric in task.metrics or ())

    def load_data(self) -> ClientData:
        """Load the clients' training data and the evaluation data, which is the validation set if there is one."""
        data, ambiguities = self.read_data()
        raise_first_problem("data", ambiguities)
        return data

    def read_data(self) -> tuple[ClientData, list[tuple[str, str]]]:
        """Return the data in their usual reading, and (key, message) for each problem for which `load_data` refuses."""
        loaded, ambiguities = load_split_data(
            self if self.evaluate.test_reserve is None else replace(self, validation=None)
        )
        return self._arrange(loaded), ambiguities

    def _arrange(self, loaded: ClientData) -> ClientData:
        reserve = self.evaluate.test_reserve
        if reserve is not None:
            loaded = keep_part_of_test_set(loaded, reserve, is_reserved=self.validation is not None)
        if self.reference == "centralized":
            held_out = draw_held_out_clients(self.evaluate.held_out, loaded.num_clients, self.effective_data_seed)
            return pool_training_examples(self._share_test_set(loaded), held_out)
        if self.pooled:
            loaded = pool_examples(loaded)
        return self._share_test_set(loaded)

    def _share_test_set(self, data: ClientData) -> ClientData:
        if not self.evaluate.shared_test:
            return data
        clients = self.evaluate.clients
        return share_test_set(data, clients if isinstance(clients, int) else None, self.seed)

    @property
    def rescales_stored_updates(self) -> bool:
        """Whether stored client updates are rescaled to the current learning rate before they are used."""
        return self.memory.of != "update" and not self.client.has_constant_lr

    def count_nodes(self, num_clients: int) -> int:
        """Return the number of nodes (groups of clients): `engine.nodes` if given, and by default min(4, num_clients).

        Flower's built-in strategies are an exception, because they need one node per client. If the scenario uses one
        of them and does not state the number of clients, the default is `num_clients`.
        """
        if read_traits(self.strategy).has_one_client_per_node and self.num_clients is None:
            return self.engine.nodes or num_clients
        return self.engine.nodes or min(DEFAULT_NODES, num_clients)

    def count_hosts(self, num_clients: int) -> int | Literal["auto"]:
        """Return the number of worker processes that train the clients.

        For the engines `processes` and `ray`, this is `engine.hosts`. It defaults to 2, or to 1 if there is only one
        node (group of clients). For all other engines, the result is 1.
        """
        if not isinstance(self.engine, RayEngine | MultiprocessEngine):
            return 1
        return self.engine.hosts or min(DEFAULT_HOSTS, self.count_nodes(num_clients))
