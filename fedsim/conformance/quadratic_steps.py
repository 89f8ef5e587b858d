"""Run `adjust_gradient` on the quadratics of the conformance checks, and collect what it reports."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import numpy as np

from fedsim.core import ClientHookInputs, ClientHooks
from fedsim.core.client_hooks import Rows, overrides


class NeedsNetworkError(Exception):
    """A hook has failed on a step that has only a vector of parameters."""


def runs_on_quadratics(hook: ClientHooks) -> bool:
    """Return whether what a hook sends or stores may depend on its `adjust_gradient`."""
    return overrides(hook, "adjust_gradient") and overrides(hook, "after_training")


@dataclass(frozen=True)
class GradientHooks:
    """The hooks of one lane with their inputs, the parameters (C, d) before its first step, and the reported sums."""

    hooks: Sequence[tuple[ClientHooks, ClientHookInputs]]
    start: Rows
    reports: dict[str, Rows]

    def adjust(self, gradients: Rows, params: Rows, number: int, lr: float, *, is_last: bool) -> Rows:
        """Return the gradients (C, d) of one local step as the hooks leave them."""
        # Validating a scenario may simulate a rule, and must not load PyTorch for one without such hooks.
        import torch

        def select(arrays: Mapping[str, Rows], row: Any) -> dict[str, torch.Tensor]:
            return {name: torch.tensor(np.asarray(values)[row]) for name, values in arrays.items()}

        adjusted = np.array(gradients)
        for row in range(len(params)):
            for hook, inputs in self.hooks:
                step = SimpleNamespace(
                    client=int(inputs.clients[row]),
                    round=inputs.round,
                    number=number,
                    is_last=is_last,
                    lr=lr,
                    params=torch.tensor(params[row]),
                    start=torch.tensor(self.start[row]),
                    global_params=torch.tensor(np.broadcast_to(inputs.params, params.shape)[row]),
                    stored=select(inputs.stored, row),
                    has_stored=torch.tensor(inputs.has_stored[row]),
                    shared=select(inputs.shared, ...),
                    per_client=select(inputs.per_client, row),
                    complete=lambda shared, own: shared.to(own.dtype),
                    report=self._make_report(row),
                )
                try:
                    adjusted[row] = hook.adjust_gradient(step, torch.tensor(adjusted[row])).numpy()
                except Exception as error:
                    raise NeedsNetworkError from error
        return adjusted

    def _make_report(self, row: int) -> Callable[[str, Any], None]:
        def report(name: str, value: Any) -> None:
            array = np.asarray(value)
            self.reports.setdefault(name, np.zeros((len(self.start), *array.shape)))[row] += array

        return report
