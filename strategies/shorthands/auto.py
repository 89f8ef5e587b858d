"""A rule and a server optimizer that need no tuning.

This is short for `{name: fedstale_recent, server_optimizer: {kind: fixed_muon}}`, and takes that rule's options. Unless
the scenario sets them, it also gives clients with plain SGD `lr: 0.01` and `clip_norm: 10`, and sets
`server.average_rounds` to a tenth of the rounds. A warm start of a plain network, such as `mlp` or `lenet`, gets
`server_lr: 0.3`. A stored scenario holds these values instead of `auto`.

It refuses regressions, privacy noise, LoRA, models from Hugging Face, warm starts of other models, unscaled inputs, and
fewer than 1,000 training examples.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import ClassVar, Literal

from fedsim.core.server_optimizer import ServerOptimizer
from fedsim.optimizers.server.fixed_muon import FixedMuon
from fedsim.strategies.fedstale_recent import FedStaleRecent

DEFAULT = FixedMuon()


@dataclass(frozen=True, kw_only=True)
class Auto(FedStaleRecent):
    """One run without tuning: FedStale-recent with Muon of fixed length, and values for the clients that suit it.

    >>> Auto(server_lr=2).expand() == FedStaleRecent(server_lr=2, server_optimizer=FixedMuon())
    True
    """

    paper_name: ClassVar[str] = "Auto"

    name: Literal["auto"] = "auto"  # type: ignore[assignment]
    server_optimizer: ServerOptimizer | None = DEFAULT
    """Options of the `fixed_muon` server optimizer."""

    def expand(self) -> FedStaleRecent:
        """Return the rule for which this stands."""
        return FedStaleRecent(
            **{option.name: getattr(self, option.name) for option in fields(self) if option.name != "name"}
        )
