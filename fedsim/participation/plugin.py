"""Custom participation processes: a user's class with `cohort(round)`, built from a `World`."""

from __future__ import annotations

import inspect
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedsim.core import World
from fedsim.core.contracts import Ids, Vector
from fedsim.participation.config import Participation
from fedsim.plugins.errors import PluginError, running_user_code, wrap_user_method
from fedsim.plugins.extension_point import (
    ExtensionPoint,
    build_mismatch_error,
    build_plugin_config,
    read_plugin_options,
)
from fedsim.plugins.reference import PluginRef

CHECKED = ("problems", "problems_in", "nobody_comes")


@dataclass(frozen=True, eq=False)
class CustomProcess:
    """Wraps a user's process and checks that its cohorts are valid client ids without duplicates."""

    num_clients: int
    inner: Any
    text: str
    place: str
    seed: int

    def cohort(self, round: int) -> Ids:
        """Return the ids present in a round, ascending."""
        with running_user_code(self.text, self.seed, round):
            found = np.asarray(self.inner.cohort(round))
        ids = np.unique(found)
        if found.ndim != 1 or (found.size and found.dtype.kind not in "iu"):
            raise self._build_error(
                f"cohort({round}) must be a list of client ids, got {found.dtype} of shape {found.shape}"
            )
        if ids.size != found.size:
            raise self._build_error(f"cohort({round}) names a client twice")
        if ids.size and not (ids[0] >= 0 and ids[-1] < self.num_clients):
            outside = ids[0] if ids[0] < 0 else ids[-1]
            raise self._build_error(f"cohort({round}): client {outside} does not exist (0 to {self.num_clients - 1})")
        return ids.astype(np.int64)

    @property
    def probabilities(self) -> Vector | None:
        """The marginal probabilities (N,), or None if the process does not provide them."""
        with running_user_code(self.text):
            known = getattr(self.inner, "probabilities", None)
            found = None if known is None else np.asarray(known, dtype=np.float64)
        if found is not None and (found.shape != (self.num_clients,) or not ((found > 0) & (found <= 1)).all()):
            raise self._build_error(f"probabilities must be {self.num_clients} numbers in (0, 1], or None")
        return found

    @property
    def period(self) -> int | None:
        """The period of p_i(t) in rounds, or None if unknown. A period above 1 counts only with a method `expected`."""
        value = getattr(self.inner, "period", None)  # this may also be an unrelated option of the user's
        return value if isinstance(value, int) and (value == 1 or (value > 1 and self._has_expected_method)) else None

    def expected(self, round: int) -> Vector | None:
        """Return p_i(t) of a round (N,), or None if the process does not provide it."""
        if not self._has_expected_method:
            return self.probabilities if self.period == 1 else None
        with running_user_code(self.text, self.seed, round):
            value = self.inner.expected(round)
            found = None if value is None else np.asarray(value, dtype=np.float64)
        if found is not None and (found.shape != (self.num_clients,) or not ((found >= 0) & (found <= 1)).all()):
            raise self._build_error(f"expected({round}) must be {self.num_clients} numbers in [0, 1], or None")
        return found

    @property
    def _has_expected_method(self) -> bool:
        return callable(getattr(self.inner, "expected", None))

    def _build_error(self, text: str) -> PluginError:
        return PluginError(f"{self.text}: {self.place}: {text}")


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Build the config class for `participation: {kind: ...}` from a user's class, function or object."""
    target = plugin_ref.target
    if isinstance(target, type) and callable(getattr(target, "process", None)):
        options, named = read_plugin_options(extension_point, plugin_ref)
    elif isinstance(target, type) and callable(getattr(target, "cohort", None)):
        options, named = read_plugin_options(extension_point, plugin_ref, without=("world",))
    elif inspect.isroutine(target):
        options, named = read_plugin_options(extension_point, plugin_ref, without=("world",))
        if not named:
            raise build_mismatch_error(
                extension_point,
                plugin_ref,
                "is a function, so it must take `world` and return an object with cohort(round)",
            )
    elif not isinstance(target, type) and callable(getattr(target, "cohort", None) or getattr(target, "process", None)):
        options, named = (), frozenset()
    else:
        raise build_mismatch_error(extension_point, plugin_ref)
    method = "cohort" if callable(getattr(target, "cohort", None)) else "process"
    expected = ("round",) if method == "cohort" else ("world",)
    if not inspect.isroutine(target):
        _check_call(extension_point, plugin_ref, method, expected)

    place, builds = plugin_ref.location, isinstance(target, type) or inspect.isroutine(target)

    def process(self: Any, world: World) -> CustomProcess:
        world = _shorten_seed(world)
        with running_user_code(str(plugin_ref.text), world.seed):
            given = dict.fromkeys(named, world)
            inner = target(**given, **self.options()) if builds else plugin_ref.copy_target()
            if not hasattr(inner, "cohort") and hasattr(inner, "process"):
                inner = inner.process(world)
        if not callable(getattr(inner, "cohort", None)):
            raise PluginError(f"{plugin_ref.text}: {plugin_ref.location}: must return an object with cohort(round)")
        return CustomProcess(world.num_clients, inner, str(plugin_ref.text), place, world.seed)

    if isinstance(target, type) and issubclass(target, Participation):
        own = {"process": Participation.process, "bare": _check_plugin(target, plugin_ref)}
        return build_plugin_config(extension_point, plugin_ref, "kind", target, methods=own, guard=CHECKED)
    return build_plugin_config(
        extension_point,
        plugin_ref,
        "kind",
        Participation,
        options=options,
        methods={"bare": process},
        yields=("modulate", "select"),
    )


def _shorten_seed(world: World) -> World:
    """Reduce the seed to 63 bits. Parts of a composite process get 128-bit seeds, which PyTorch rejects."""
    return replace(world, seed=world.seed % 2**63)


def _check_plugin(target: Any, plugin_ref: PluginRef) -> Any:
    written = target.bare if target.process is Participation.process else target.process
    build, place = wrap_user_method(written, str(plugin_ref.text)), plugin_ref.location

    def process(self: Any, world: World) -> CustomProcess:
        world = _shorten_seed(world)
        return CustomProcess(world.num_clients, build(self, world), str(plugin_ref.text), place, world.seed)

    return process


def _check_call(extension_point: ExtensionPoint, plugin_ref: PluginRef, name: str, arguments: tuple[str, ...]) -> None:
    method = getattr(plugin_ref.target, name)
    try:
        inspect.signature(method).bind(*([None] if isinstance(plugin_ref.target, type) else []), *arguments)
    except TypeError:
        given = inspect.signature(method)
        raise build_mismatch_error(
            extension_point, plugin_ref, f"defines {name}{given}, but fedsim calls it with ({', '.join(arguments)})"
        ) from None


EXTENSION_POINT = ExtensionPoint(
    "fedsim.processes",
    "a process: a class with cohort(round), whose constructor takes `world`",
    build_config_class,
)
"""The extension point for `participation.kind`."""
