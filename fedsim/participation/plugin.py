"""Load a user-defined participation process: a class with a method `cohort(round)` that returns client IDs."""

from __future__ import annotations

import inspect
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from fedsim.core import EnvironmentInfo
from fedsim.core.contracts import Ids, Vector
from fedsim.participation.config import Participation
from fedsim.participation.sampling_design import (
    SamplingDesign,
    get_design,
)
from fedsim.plugins.errors import PluginError, running_user_code, wrap_user_method
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_invalid_plugin_error,
    build_plugin_config,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef

GUARDED_METHODS = ("find_problems", "find_problems_in", "explain_no_participants")


@dataclass(frozen=True, eq=False)
class CustomParticipationProcess:
    """Wraps a user-defined participation process and validates the client IDs and probabilities that it returns."""

    num_clients: int
    inner: Any
    reference: str
    location: str
    seed: int

    @cached_property
    def sampling_design(self) -> SamplingDesign | None:
        """The design that the user's process declares, if any."""
        with running_user_code(self.reference):
            design = get_design(self.inner)
        if design is not None and len(design.labels) != self.num_clients:
            text = f"sampling_design must describe all {self.num_clients} clients, but has {len(design.labels)}"
            raise self._build_plugin_error(text)
        return design

    def cohort(self, round: int) -> Ids:
        """Return the sorted, validated IDs of the clients that a user-defined process selects in a round."""
        with running_user_code(self.reference, self.seed, round):
            values = np.asarray(self.inner.cohort(round))
        ids = np.unique(values)
        if values.ndim != 1 or (values.size and values.dtype.kind not in "iu"):
            raise self._build_plugin_error(
                f"cohort({round}) must return a list of client ids, got {values.dtype} of shape {values.shape}"
            )
        if ids.size != values.size:
            raise self._build_plugin_error(
                f"cohort({round}) names a client twice; each client ID must appear only once"
            )
        if ids.size and not (ids[0] >= 0 and ids[-1] < self.num_clients):
            outside = ids[0] if ids[0] < 0 else ids[-1]
            raise self._build_plugin_error(
                f"cohort({round}): client {outside} does not exist (client IDs are 0 to {self.num_clients - 1})"
            )
        return ids.astype(np.int64)

    @property
    def probabilities(self) -> Vector | None:
        """Each client's participation probability, or None if the user's process does not provide it."""
        with running_user_code(self.reference):
            reported = getattr(self.inner, "probabilities", None)
            values = None if reported is None else np.asarray(reported, dtype=np.float64)
        if values is not None and (values.shape != (self.num_clients,) or not ((values > 0) & (values <= 1)).all()):
            raise self._build_plugin_error(f"probabilities must be {self.num_clients} numbers in (0, 1], or None")
        return values

    @property
    def period(self) -> int | None:
        """The number of rounds after which a user-defined process's participation probabilities repeat, or None."""
        # A period above 1 is used only if the user's process also gives the probabilities of single rounds, through its
        # method `expected`.
        value = getattr(self.inner, "period", None)  # The user may use this name for an unrelated option.
        return (
            value
            if isinstance(value, int) and (value == 1 or (value > 1 and self._has_per_round_probabilities))
            else None
        )

    def expected(self, round: int) -> Vector | None:
        """Return each client's participation probability in one round, or None if the user's process lacks it."""
        if not self._has_per_round_probabilities:
            return self.probabilities if self.period == 1 else None
        with running_user_code(self.reference, self.seed, round):
            value = self.inner.expected(round)
            values = None if value is None else np.asarray(value, dtype=np.float64)
        if values is not None and (values.shape != (self.num_clients,) or not ((values >= 0) & (values <= 1)).all()):
            raise self._build_plugin_error(
                f"expected({round}) must return {self.num_clients} probabilities in [0, 1], or None"
            )
        return values

    @property
    def _has_per_round_probabilities(self) -> bool:
        return callable(getattr(self.inner, "expected", None))

    def _build_plugin_error(self, text: str) -> PluginError:
        return PluginError(f"{self.reference}: {self.location}: {text}")


def build_participation_plugin_config(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class for a user's participation process, which can be a class, a function or an object."""
    target = plugin_ref.target
    if isinstance(target, type) and callable(getattr(target, "process", None)):
        options, world_parameters = read_plugin_options(extension_point, plugin_ref)
    elif isinstance(target, type) and callable(getattr(target, "cohort", None)):
        options, world_parameters = read_plugin_options(extension_point, plugin_ref, without=("world",))
    elif inspect.isroutine(target):
        options, world_parameters = read_plugin_options(extension_point, plugin_ref, without=("world",))
        if not world_parameters:
            raise build_invalid_plugin_error(
                extension_point,
                plugin_ref,
                "is a function, so it must take `world` and return an object with cohort(round)",
            )
    elif not isinstance(target, type) and callable(getattr(target, "cohort", None) or getattr(target, "process", None)):
        options = ()
        world_parameters = frozenset()
    else:
        raise build_invalid_plugin_error(extension_point, plugin_ref)
    method = "cohort" if callable(getattr(target, "cohort", None)) else "process"
    expected = ("round",) if method == "cohort" else ("world",)
    if not inspect.isroutine(target):
        _check_method_signature(extension_point, plugin_ref, method, expected)

    location = plugin_ref.location
    is_factory = isinstance(target, type) or inspect.isroutine(target)

    def process(self: Any, world: EnvironmentInfo) -> CustomParticipationProcess:
        world = _reduce_seed_to_63_bits(world)
        with running_user_code(str(plugin_ref.text), world.seed):
            arguments = dict.fromkeys(world_parameters, world)
            inner = target(**arguments, **self.options()) if is_factory else plugin_ref.copy_plugin_object()
            if not hasattr(inner, "cohort") and hasattr(inner, "process"):
                inner = inner.process(world)
        if not callable(getattr(inner, "cohort", None)):
            raise PluginError(f"{plugin_ref.text}: {plugin_ref.location}: must return an object with cohort(round)")
        return CustomParticipationProcess(world.num_clients, inner, str(plugin_ref.text), location, world.seed)

    if isinstance(target, type) and issubclass(target, Participation):
        methods = {
            "process": Participation.process,
            "build_unmodified_process": _wrap_user_process_builder(target, plugin_ref),
        }
        return build_plugin_config(
            extension_point, plugin_ref, "kind", target, methods=methods, wrapped_methods=GUARDED_METHODS
        )
    return build_plugin_config(
        extension_point,
        plugin_ref,
        "kind",
        Participation,
        options=options,
        methods={"build_unmodified_process": process},
        replaceable_keys=("modulate", "select"),
    )


def _reduce_seed_to_63_bits(world: EnvironmentInfo) -> EnvironmentInfo:
    """Reduce a random seed to 63 bits before it is passed to a user-defined participation process.

    fedsim derives 128-bit seeds for nested participation processes, and PyTorch rejects seeds that large.
    """
    return replace(world, seed=world.seed % 2**63)


def _wrap_user_process_builder(target: Any, plugin_ref: PluginRef) -> Any:
    user_method = target.build_unmodified_process if target.process is Participation.process else target.process
    build = wrap_user_method(user_method, str(plugin_ref.text))
    location = plugin_ref.location

    def process(self: Any, world: EnvironmentInfo) -> CustomParticipationProcess:
        world = _reduce_seed_to_63_bits(world)
        return CustomParticipationProcess(
            world.num_clients, build(self, world), str(plugin_ref.text), location, world.seed
        )

    return process


def _check_method_signature(
    extension_point: ExtensionPoint, plugin_ref: PluginRef, name: str, arguments: tuple[str, ...]
) -> None:
    method = getattr(plugin_ref.target, name)
    try:
        inspect.signature(method).bind(*([None] if isinstance(plugin_ref.target, type) else []), *arguments)
    except TypeError:
        signature = inspect.signature(method)
        raise build_invalid_plugin_error(
            extension_point, plugin_ref, f"defines {name}{signature}, but fedsim calls it with ({', '.join(arguments)})"
        ) from None


EXTENSION_POINT = ExtensionPoint(
    "fedsim.processes",
    "a process: a class with cohort(round), whose constructor takes `world`",
    build_participation_plugin_config,
)
"""Describes how user-defined participation processes are loaded for the key `participation.kind`."""
