"""What the features of a scenario need and lack, for those that are a key or a flag instead of a class.

A class declares this itself; see `fedsim.core.needs`. The manual's table of unsupported combinations is generated from
both.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from inspect import signature
from typing import Any

from fedsim.core import ClientHooks, LocalTrainingConfig, Rule, Strategy, TargetSpec
from fedsim.core.client_hooks import overrides
from fedsim.core.needs import has_server
from fedsim.core.objective import Objective
from fedsim.core.personalization import PersonalMethod
from fedsim.core.strategy_traits import read_traits
from fedsim.models.config import Model
from fedsim.models.lora import find_lora
from fedsim.models.lora.methods.base import CombiningMethod
from fedsim.models.traits import read_model_traits
from fedsim.participation import Participation
from fedsim.participation.buffered.config import AnyServer
from fedsim.participation.devices import Devices
from fedsim.participation.processes.trace import Trace, is_paced_by_training
from fedsim.privacy.central import CentralPrivacy
from fedsim.privacy.config import Privacy
from fedsim.scenario.checks.probe import iterate_nested_participation_configs
from fedsim.task import LearningTask

Key = tuple[str, ...]
HUGE_VECTOR_SIZE = 1 << 40
"""A vector size larger than any model. A codec that keeps all entries of such a vector does not sparsify."""
STRATEGY_KEYS: Mapping[str, Key] = {"own_engine": ("engine", "kind"), "client_losses": ("client", "app")}
"""Where a strategy's unmet need is reported, if another key is the likelier one to change."""


@dataclass(frozen=True)
class Feature:
    """Something that a scenario can turn on.

    Attributes
    ----------
    title : the name in the manual.
    applies : whether a scenario uses the feature. Its parameters name the sections that it reads.
    key : the key at which an unmet need is reported. `keys` gives another one for some needs.
    lacks : what the feature cannot provide, each with a reason that continues the feature's name.
    name : the name in messages, as a format string over the sections. The default is the title.
    remedy : the advice in messages.
    checks_compared : whether a conflict with an entry of `compare:` already rejects the scenario.
    spares : the name of a feature that copes with what this one lacks.
    """

    title: str
    applies: Callable[..., Any]
    key: Key = ()
    needs: tuple[str, ...] = ()
    lacks: Mapping[str, str] = field(default_factory=dict)
    keys: Mapping[str, Key] = field(default_factory=dict)
    name: str = ""
    remedy: str = ""
    checks_compared: bool = True
    spares: str = ""

    @cached_property
    def sections(self) -> tuple[str, ...]:
        """The sections that `applies` reads."""
        return tuple(signature(self.applies).parameters)


def _lacks_class_logits(task: LearningTask | None) -> bool:
    loss = None if task is None else task.loss
    if loss is None:
        return False
    return loss.model_output_kind in ("numbers", "risk") or loss.find_target_mismatch(TargetSpec((), 3)) is not None


def _get_correction(strategy: Strategy) -> Any:
    return strategy.get_correction() if isinstance(strategy, Rule) else None


def _has_client_models(strategy: Strategy) -> bool:
    return strategy.rule is not None and strategy.rule.has_client_models


def _trains_own_models_offline(strategy: Strategy) -> bool:
    return strategy.rule is not None and strategy.rule.has_client_models and strategy.rule.trains_offline


def _needs_steps(strategy: Strategy) -> bool:
    return strategy.rule is not None and strategy.rule.needs_steps


def _has_client_code(strategy: Strategy) -> bool:
    return isinstance(strategy, ClientHooks) and not strategy.has_no_hooks


def _has_server_optimizer(strategy: Strategy) -> bool:
    return strategy.rule is not None and bool(strategy.rule.server_optimizer or strategy.rule.server_weight_decay)


def _lacks_hidden_layer(model: Model) -> bool:
    if model.name == "mlp":
        return not read_model_traits(model).hidden
    return model.name in ("linear", "linear-regression")


def _is_nonlinear(strategy: Strategy) -> bool:
    parts = () if strategy.rule is None else (strategy.rule, strategy.rule.get_correction())
    return any(part is not None and not part.linear for part in parts)


def _works_with_server(hook: Any) -> bool:
    return overrides(hook, "mask_parameters", "declare_uploads") or hook.needs_fisher or hook.trains_offline


def _changes_step_length(client: LocalTrainingConfig) -> bool:
    has_rate_per_step = client.schedule is not None and client.schedule.by == "step"
    return client.optimizer != "sgd" or bool(client.momentum) or client.clip_norm is not None or has_rate_per_step


def _may_take_own_steps(personal: PersonalMethod | None) -> bool:
    if personal is None or personal.method in ("ditto", "fedrep"):
        return False
    return type(personal).train is not PersonalMethod.train


def _get_lora_method(model: Model) -> Any:
    lora = find_lora(model)
    return None if lora is None else lora.method_implementation


def _rebuilds_factors(model: Model) -> bool:
    method = _get_lora_method(model)
    if method is None:
        return False
    return isinstance(method, CombiningMethod) or method.updates_base_weights or method.private_factor is not None


def _has_private_parameters(personal: PersonalMethod | None) -> bool:
    if personal is None or personal.freezes:
        return False
    uses_default = personal.private is None or not personal.patterns_replace_default
    has_default = type(personal).select_private is not PersonalMethod.select_private
    return bool(personal.private) or (uses_default and has_default)


def _corrects_base_weights(model: Model) -> bool:
    lora = find_lora(model)
    return lora is not None and lora.updates_base_weights


def _freezes_factor_by_round(model: Model) -> bool:
    method = _get_lora_method(model)
    return method is not None and method.get_factor_frozen_in_round(1) is not None


def list_traces(participation: Participation) -> list[Trace]:
    """Return the traces in a `participation` section."""
    return [part for part in iterate_nested_participation_configs(participation) if isinstance(part, Trace)]


def has_dropouts(participation: Participation) -> bool:
    """Return whether the devices of any trace can leave during a round."""
    return any(trace.dropouts for trace in list_traces(participation))


def has_ready_pace(participation: Participation) -> bool:
    """Return whether any trace has `pace: ready`."""
    return any(map(is_paced_by_training, list_traces(participation)))


def _separates_trace(participation: Participation) -> bool:
    return any(
        part.kind == "separation" and list_traces(part) for part in iterate_nested_participation_configs(participation)
    )


def _derives_count_noise(privacy: Privacy | None) -> bool:
    if not isinstance(privacy, CentralPrivacy) or not privacy.noise:
        return False
    return privacy.adaptive is not None and privacy.adaptive.count_noise is None


def _has_fixed_cohorts(participation: Participation) -> bool:
    return any(part.kind in ("schedule", "trace") for part in iterate_nested_participation_configs(participation))


def _replays_buffers(server: AnyServer | None, participation: Participation, devices: Devices | None) -> bool:
    if server is None or server.kind != "buffered":
        return False
    return _has_fixed_cohorts(participation) or (devices is not None and devices.can_drop_clients)


STRATEGY = ("strategy",)
STRATEGY_NAME = ("strategy", "name")
APP = ("client", "app")
WORK = ("client", "work")
HOOKS = ("client", "hooks")
PERSONAL = ("personal", "method")
LORA = ("model", "lora", "method")
PRIVATE_LAYER_METHODS = ("fedper", "lg", "fedbn", "fedrep")
"""The personalization methods that keep some layers private and need nothing else."""

STRATEGY_FEATURES = (
    Feature(
        "a drift correction",
        _get_correction,
        STRATEGY,
        needs=("gradients",),
        lacks={"clipped_uploads": "adds vectors and starting points that are not clipped"},
        name="the drift correction of {strategy.name}",
    ),
    Feature(
        "a correction for full participation",
        lambda strategy: getattr(_get_correction(strategy), "full_participation_reason", None),
        STRATEGY_NAME,
        needs=("rounds",),
        name="the drift correction of {strategy.name}",
    ),
    Feature(
        "a strategy's `proximal_mu`",
        lambda strategy: read_traits(strategy.rule).proximal_mu,
        STRATEGY_NAME,
        needs=("gradients",),
        name="the proximal_mu of {strategy.name}",
    ),
    Feature(
        "`proximal_mu` of Flower's FedProx",
        lambda strategy: strategy.rule is None and read_traits(strategy).proximal_mu,
        ("strategy", "options"),
        needs=("gradients",),
    ),
    Feature(
        "a strategy that counts steps",
        _needs_steps,
        APP,
        needs=("step_counts",),
        name="{strategy.rule.name}",
    ),
    Feature(
        "a strategy with client code",
        _has_client_code,
        WORK,
        needs=("vectors",),
        name="{strategy.name}",
    ),
    Feature(
        "Fisher information",
        lambda strategy: read_traits(strategy).needs_fisher,
        APP,
        needs=("client_losses", "lossless"),
        keys={"lossless": ("uplink", "codec")},
        name="{strategy.name}",
    ),
    Feature(
        "clustering by loss",
        lambda strategy: read_traits(strategy).num_initial_models > 1,
        APP,
        needs=("client_losses",),
        name="{strategy.name}",
        checks_compared=False,
    ),
    Feature(
        "a model on each client",
        _has_client_models,
        STRATEGY_NAME,
        needs=("rounds", "float32_state"),
        lacks=dict.fromkeys(
            ("common_start", "partial_rounds", "mean_model"), "lets the clients train from their own models"
        ),
        keys={"float32_state": ("memory", "dtype")},
        name="{strategy.name}",
    ),
    Feature(
        "training while unavailable",
        _trains_own_models_offline,
        lacks={"updates": "sends models that the clients trained while they were unavailable"},
        name="{strategy.name}",
    ),
    Feature(
        "a nonlinear strategy",
        _is_nonlinear,
        lacks={"linear_aggregation": "is not linear in the clients' updates"},
        name="{strategy.name}",
    ),
    Feature(
        "a server optimizer or `server_weight_decay`",
        _has_server_optimizer,
        lacks={"linear_aggregation": "changes the aggregated update"},
    ),
    Feature(
        "`server_noise`",
        lambda strategy: read_traits(strategy.rule).server_noise,
        ("strategy", "server_noise"),
        needs=("clipped_uploads", "uncompressed"),
        lacks={"linear_aggregation": "adds noise, without which the clients' updates would be revealed"},
    ),
    Feature(
        "privacy accounting (`dp_delta`)",
        lambda strategy: read_traits(strategy).dp_delta is not None,
        ("strategy", "dp_delta"),
        needs=("rounds",),
    ),
)

CLIENT_FEATURES = (
    Feature(
        "a hook with a mask, further uploads, Fisher information or training while absent",
        lambda client: any(map(_works_with_server, client.hooks)),
        HOOKS,
        needs=("server_model",),
    ),
    Feature(
        "a hook that changes the loss or the gradient",
        lambda client: any(overrides(hook, "adjust_loss", "adjust_gradient") for hook in client.hooks),
        HOOKS,
        needs=("gradients",),
    ),
    Feature(
        "a hook that changes what is sent",
        lambda client: any(overrides(hook, "before_upload", "declare_uploads") for hook in client.hooks),
        HOOKS,
        needs=("vectors",),
    ),
    Feature(
        "`client.sam_rho`",
        lambda client: client.sam_rho,
        ("client", "sam_rho"),
        needs=("gradients",),
    ),
    Feature(
        "`client.momentum`, `client.clip_norm`, a schedule by step, or an optimizer other than `sgd`",
        _changes_step_length,
        lacks={"plain_sgd": "changes the steps"},
        name="the clients' optimizer",
        remedy="use sgd, without client.momentum, client.clip_norm or a schedule by step",
    ),
    Feature(
        "a custom `client.objective`",
        lambda client: client.objective is not None and not isinstance(client.objective, Objective),
        ("client", "objective"),
        needs=("gradients",),
    ),
    Feature(
        "a model with one layer",
        _lacks_hidden_layer,
        lacks={"features": "has only one layer"},
        name="the model {model.name}",
        remedy="use a deeper model, such as mlp",
    ),
    Feature(
        "a loss for binary labels, masks, numbers, risks or tokens, such as `bce` or `mse`",
        _lacks_class_logits,
        lacks={"class_logits": "has other outputs"},
        name="the loss {task.loss.kind}",
    ),
    Feature(
        "the loss `cox`, or a custom loss with `couples_examples`",
        lambda task: task and task.loss and task.loss.couples_examples,
        lacks={"example_losses": "makes the examples of a batch depend on each other"},
        name="the loss {task.loss.kind}",
    ),
    Feature(
        "`privacy: dp_sgd`",
        lambda privacy: privacy and privacy.kind == "dp_sgd",
        ("privacy", "kind"),
        needs=("example_losses",),
        name="dp_sgd",
        remedy="clipping would not bound an example's influence, so use another task.loss, or local or central privacy",
    ),
    Feature(
        "`client.accumulate`",
        lambda client: client.accumulate > 1,
        ("client", "accumulate"),
        needs=("example_losses",),
        remedy="raise client.batch_size instead",
    ),
    Feature(
        "a custom `client.work`",
        lambda client: client.app is None and not client.uses_built_in_training,
        WORK,
        lacks={"gradients": "runs its own training loop"},
        name="client.work",
    ),
    Feature(
        "a Flower app (`client.app`)",
        lambda client: client.app is not None,
        APP,
        lacks={
            "gradients": "runs its own training loop",
            "step_counts": "chooses its own number of steps",
            **dict.fromkeys(("client_losses", "examples"), "reads its own examples"),
        },
    ),
    Feature(
        "`zeroth_order`",
        lambda client: client.work.sends_scalars,
        WORK,
        needs=("server_model", "updates"),
        lacks={"vectors": "sends only scalars, for random directions that change in every round"},
        name="{client.work.name}",
    ),
    Feature(
        "`client.carry_batches`",
        lambda client: client.carry_batches,
        ("client", "carry_batches"),
        needs=("client_state",),
        checks_compared=False,
    ),
    Feature(
        "`model.buffers: local`",
        lambda model: read_model_traits(model).buffers == "local",
        ("model", "buffers"),
        needs=("client_state",),
        checks_compared=False,
    ),
    Feature(
        "`model.buffers: reset`",
        lambda model: read_model_traits(model).buffers == "reset",
        ("model", "buffers"),
        needs=("server_model",),
    ),
    Feature(
        "personalization",
        lambda personal: personal is not None,
        PERSONAL,
        needs=("vectors",),
        name="{personal.method}",
    ),
    Feature(
        "personalization other than `fedper`, `lg`, `fedbn` and `fedrep`",
        lambda personal: personal is not None and personal.method not in PRIVATE_LAYER_METHODS,
        PERSONAL,
        needs=("server_model",),
        name="{personal.method}",
        remedy=f"use a server, or one of {', '.join(PRIVATE_LAYER_METHODS)}",
    ),
    Feature(
        "personalization that changes the local steps",
        lambda personal: personal is not None and personal.changes_training,
        PERSONAL,
        needs=("gradients",),
        name="{personal.method}",
        remedy="use the built-in training, or the method local, fedper, lg or fedbn",
    ),
    Feature(
        "personalization with steps of its own",
        _may_take_own_steps,
        lacks={"plain_sgd": "takes gradients at other models"},
        name="{personal.method}",
    ),
    Feature(
        "`personal.every_round`",
        lambda personal: personal is not None and personal.trains_offline,
        PERSONAL,
        needs=("rounds", "server_model"),
        name="{personal.method}, which trains every client in every round,",
    ),
    Feature(
        "personalization with private parameters",
        _has_private_parameters,
        lacks={"mean_model": "keeps private parameters on the clients"},
        name="{personal.method}",
    ),
    Feature(
        "LoRA methods other than `fedit`, `ffa` and `rolora`",
        _rebuilds_factors,
        lacks={"mean_model": "does not only average both factors, so their average over the rounds is no model"},
        name="model.lora.method: {model.lora.method}",
        remedy="remove server.average_rounds, or use method: fedit",
    ),
    Feature(
        "the LoRA methods `fedex` and `flora`",
        _corrects_base_weights,
        LORA,
        needs=("rounds", "linear_aggregation"),
        keys={"linear_aggregation": STRATEGY},
        name="model.lora.method: {model.lora.method}",
        remedy="use another strategy, or method: fedit or ffa",
    ),
    Feature(
        "the LoRA method `rolora`",
        _freezes_factor_by_round,
        LORA,
        needs=("rounds", "partial_rounds", "gradients"),
        keys={"partial_rounds": STRATEGY},
        name="model.lora.method: {model.lora.method}",
        remedy="change that, or use method: fedit or ffa",
    ),
    Feature(
        "the LoRA method `fedsa`",
        lambda model: getattr(_get_lora_method(model), "private_factor", None),
        LORA,
        needs=("server_model", "vectors"),
        keys={"server_model": STRATEGY},
        name="model.lora.method: {model.lora.method}",
    ),
    Feature(
        "compression (`uplink`)",
        lambda uplink: uplink is not None,
        ("uplink",),
        needs=("updates",),
        lacks={"uncompressed": "changes the updates and their norms"},
    ),
    Feature(
        "a lossy codec",
        lambda uplink: uplink is not None and not uplink.is_lossless(HUGE_VECTOR_SIZE),
        lacks={"lossless": "compresses each vector separately"},
        name="{uplink.codec}",
        remedy="remove the uplink section",
    ),
    Feature(
        "error feedback",
        lambda uplink: uplink is not None and uplink.feedback != "none",
        ("uplink", "feedback"),
        needs=("vectors",),
    ),
    Feature(
        "a `memory.dtype` below float32",
        lambda memory: memory.dtype != "float32",
        lacks={"float32_state": "would lose precision in every round"},
        name="memory.dtype: {memory.dtype}",
    ),
    Feature(
        "`memory.tier: disk`",
        lambda memory: memory.tier == "disk",
        ("memory", "tier"),
        needs=("own_engine",),
    ),
)

RUN_FEATURES = (
    Feature(
        "a buffered server",
        lambda server: server is not None and server.kind == "buffered",
        lacks={"rounds": "steps whenever its buffer is full"},
        remedy="change one of them, for example to `server: {kind: rounds}`",
    ),
    Feature(
        "a scenario without `server.examples`",
        lambda server: server is not None and server.examples is None,
        lacks={"server_examples": "gives it none"},
        remedy="write `server: {examples: N}`",
    ),
    Feature(
        "`server.examples`",
        lambda server: server is not None and server.examples is not None,
        ("server", "examples"),
        needs=("examples",),
    ),
    Feature(
        "`server.average_rounds`",
        lambda server, strategy: server is not None and server.average_rounds is not None and has_server(strategy),
        ("server", "average_rounds"),
        needs=("mean_model",),
        remedy="write `server: {average_rounds: null}` for this method",
    ),
    Feature(
        "`evaluate.held_out`",
        lambda evaluate: evaluate.held_out is not None,
        ("evaluate", "held_out"),
        needs=("server_model",),
        checks_compared=False,
    ),
    Feature(
        "Flower's engine",
        lambda engine: engine.kind == "flower",
        lacks={"own_engine": "carries only its own messages between the server and the clients"},
        remedy="use one of those",
        checks_compared=False,
    ),
    Feature(
        "`dataset: quadratic`",
        lambda data: data.dataset == "quadratic",
        lacks={"examples": "has none"},
    ),
    Feature("a trace's `dropouts`", has_dropouts, ("participation", "dropouts"), needs=("rounds",)),
    Feature(
        "a trace's `pace: ready`",
        has_ready_pace,
        ("participation", "pace"),
        needs=("rounds",),
        lacks={"planned_cohorts": "lets it follow from the training"},
        remedy="change one of them, for example to `pace: fixed`",
    ),
    Feature("`separation` of a trace", _separates_trace, ("participation",), needs=("planned_cohorts",)),
    Feature(
        "`privacy.noise: auto`",
        lambda privacy: privacy and privacy.kind != "central" and privacy.noise == "auto",
        ("privacy", "noise"),
        needs=("planned_cohorts",),
    ),
    Feature(
        "`privacy.adaptive` without `count_noise`",
        _derives_count_noise,
        ("privacy", "adaptive"),
        needs=("planned_cohorts",),
    ),
    Feature(
        "`devices.invite`",
        lambda devices: devices is not None and devices.invite > 1,
        ("devices", "invite"),
        needs=("rounds",),
    ),
    Feature(
        "`devices.deadline_s` or `devices.invite` (except for the probe)",
        lambda devices: devices is not None and devices.can_drop_clients,
        lacks={"random_cohorts": "changes the distribution of cohorts"},
        name="devices.deadline_s or devices.invite",
        spares="the probe",
    ),
    Feature(
        "participation from a `schedule` or `trace` (except for the probe)",
        _has_fixed_cohorts,
        lacks={"random_cohorts": "is not random"},
        name="participation from a schedule or trace",
        remedy="use a random kind such as bernoulli",
        spares="the probe",
    ),
    Feature(
        "`devices.late: partial`",
        lambda devices: devices is not None and devices.late == "partial",
        lacks={"random_cohorts": "also changes the participants' local steps"},
        remedy="use `late: drop`",
    ),
    Feature(
        "a buffered server with a `schedule`, a `trace` or a deadline",
        _replays_buffers,
        lacks={"random_cohorts": "has buffers that cannot be drawn again"},
    ),
    Feature(
        "`checkpoint`",
        lambda checkpoint: checkpoint is not None,
        ("checkpoint",),
        needs=("saved_state",),
        checks_compared=False,
    ),
    Feature(
        "the probe",
        lambda probe: probe is not None,
        ("probe",),
        needs=("single_rule", "own_engine", "uncompressed", "random_cohorts", "planned_cohorts", "common_start"),
        lacks=dict.fromkeys(("server_context", "server_examples"), "calls the rule with sampled cohorts and no model"),
        checks_compared=False,
    ),
    Feature(
        "`evaluate.clients`",
        lambda evaluate: evaluate.clients is not None,
        ("evaluate", "clients"),
        needs=("examples",),
        checks_compared=False,
    ),
    Feature(
        "`evaluate.personal_epochs`",
        lambda evaluate: evaluate.clients is not None and evaluate.personal_epochs is not None,
        ("evaluate", "personal_epochs"),
        needs=("gradients",),
    ),
    Feature("`pooled`", lambda pooled: pooled, ("pooled",), needs=("examples",), checks_compared=False),
    Feature(
        "`validation`",
        lambda validation, evaluate: validation is not None and evaluate.test_reserve is None,
        ("validation",),
        needs=("examples",),
    ),
)

FEATURES = (*STRATEGY_FEATURES, *CLIENT_FEATURES, *RUN_FEATURES)
