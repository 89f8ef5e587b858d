"""Base classes of the shorthand strategies, which are FedAvg with one addition."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field, fields, make_dataclass
from typing import Any, ClassVar, get_type_hints

from fedsim.core.client_hooks import ClientHooks
from fedsim.core.contracts import Cohort, Correction, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.core.needs import collect_needs
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.inverse_probability import InverseProbabilities

_DECLARATIONS = ("__doc__", "paper_name", "paper_symbols", "privacy_kinds")


@dataclass(frozen=True, kw_only=True)
class FedAvgVariant(Rule[InverseProbabilities]):
    """Base class of strategies such as FedProx and FedAdam, which average the participants' updates like FedAvg."""

    @property
    def _underlying_fedavg_rule(self) -> FedAvg:
        return FedAvg(weights=self.weights)  # only the aggregation; the server options stay with this rule

    def start(self, params: Parameters, population: Population) -> InverseProbabilities:
        """Return FedAvg's initial state."""
        return self._underlying_fedavg_rule.start(params, population)

    def ask(self, state: InverseProbabilities, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the weighted sum of the participants' updates."""
        return self._underlying_fedavg_rule.ask(state, cohort)

    def step(
        self, state: InverseProbabilities, cohort: Cohort, sums: Sums
    ) -> tuple[InverseProbabilities, Vector | None]:
        """Divide the weighted sum of the updates by the participants' total weight, as FedAvg does."""
        return self._underlying_fedavg_rule.step(state, cohort, sums)

    def admit(self, state: InverseProbabilities, population: Population) -> InverseProbabilities:
        return self._underlying_fedavg_rule.admit(state, population)


@dataclass(frozen=True, kw_only=True)
class FedOpt(FedAvgVariant):
    """Base class of strategies such as FedAdam and FedYogi, which are FedAvg with a specific server optimizer.

    A subclass selects its optimizer through the default value of `server_optimizer`.
    """

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject a `server_optimizer` of another kind than the strategy's name implies, such as yogi in `fedadam`."""
        default = type(self).server_optimizer
        if not isinstance(self.server_optimizer, type(default)):
            kind = getattr(default, "kind", None)
            yield (
                "server_optimizer",
                f"must be of kind {kind} in this strategy; to use another server optimizer, set name: fedavg",
            )


@dataclass(frozen=True, kw_only=True)
class DriftCorrectedFedAvg(FedAvgVariant):
    """Base class of strategies such as `scaffold`, which are FedAvg with a built-in client drift correction."""

    @abstractmethod
    def get_correction(self) -> Correction:
        """Return the client drift correction, built from this strategy's options."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject the `correction` key, because this strategy already includes a drift correction."""
        if self.correction is not None:
            yield (
                "correction",
                "this strategy is already fedavg with a correction; to use another correction, set name: fedavg",
            )


@dataclass(frozen=True, kw_only=True)
class FedAvgWithHook(FedAvgVariant):
    """Base class of strategies such as `moon`, which are FedAvg with one client hook."""

    hook_class: ClassVar[type[Any]]

    @property
    def needs(self) -> tuple[str, ...]:
        return collect_needs(self.create_client_hooks()[0])

    def create_client_hooks(self) -> tuple[ClientHooks]:
        """Return the hook, built from this strategy's options."""
        return (self.hook_class(**{option.name: getattr(self, option.name) for option in fields(self.hook_class)}),)


def add_to_fedavg(hook: type[Any]) -> type[FedAvgWithHook]:
    """Return the strategy that has a hook's name and options.

    Assign it to `<hook's class name>FedAvg` in the hook's module, where the catalog and `pickle` look for it.
    """
    hints = get_type_hints(hook, include_extras=True)
    options = [(option.name, hints[option.name], field(default=option.default)) for option in fields(hook)]
    namespace = {name: getattr(hook, name) for name in _DECLARATIONS if hasattr(hook, name)} | {"hook_class": hook}
    name = f"{hook.__name__}FedAvg"
    cls = make_dataclass(name, options, bases=(FedAvgWithHook,), namespace=namespace, frozen=True, kw_only=True)
    cls.__module__ = hook.__module__
    return cls
