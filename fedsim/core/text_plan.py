"""What a pretrained text model may skip. The driver finds it once, and sends it to the hosts."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class TextPlan:
    """The shortcuts that leave a model's outputs unchanged.

    Attributes
    ----------
    trimmed_sides, kept_sides : the sides, `left` or `right`, on which the data's padding may go, and must stay.
    selects_logits : whether the output layer may run only on the tokens that have a target.
    packs_tokens : whether, on a CPU, the model's blocks may run on the real tokens alone.
    obstacle : why whole batches must run with their padding, or None.
    uses_backward : whether only `loss.backward()` finds all of the model's gradients.
    """

    trimmed_sides: tuple[str, ...] = ()
    kept_sides: tuple[str, ...] = ()
    selects_logits: bool = False
    packs_tokens: bool = False
    obstacle: str | None = None
    uses_backward: bool = False

    def describe(self) -> str:
        """Say which path the model takes.

        >>> TextPlan(trimmed_sides=("right",), selects_logits=True).describe()
        'batches run in parts, without most padding, without unused logits'
        """
        if self.obstacle is not None:
            return f"whole padded batches, because {self.obstacle}"
        parts = ["batches run in parts"]
        if self.kept_sides:
            parts.append(f"with the {' and '.join(self.kept_sides)} padding that changes this model's outputs")
        elif self.trimmed_sides:
            parts.append("without most padding")
        if self.selects_logits:
            parts.append("without unused logits")
        return ", ".join(parts)
