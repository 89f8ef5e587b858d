"""The choices that set how a run rounds. A run keeps those of the release that began it."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, kw_only=True)
class NumericRules:
    """What a run may use. Every field is true for a new run, and `a & b` allows what both allow."""

    checks_joined_lanes: bool = True
    """Join a run's lanes only where that changes no bit on this machine."""
    native: bool = True
    """Train and evaluate with the C library."""
    extended_native: bool = True
    """Give the library the layers and the tests of shapes that it learned after release 0.5."""
    thorough_trials: bool = True
    """Try a model on copies of a batch, also compare buffers and an evaluation, and detect batch statistics."""
    chunks_dp_sgd: bool = True
    """Clip the gradients of a batch's examples in chunks."""
    avoids_vmap: bool = True
    """Replace `vmap` by `dense` or a plain loop, or by `stack` for another spelling of cross-entropy."""
    stateful_lanes: bool = True
    """On a GPU, train networks with batch normalization or dropout in lanes."""
    caches_features: bool = True
    """Compute the features of a frozen backbone once."""
    extended_convnets: bool = True
    """Also tune networks with batch normalization, functional layers, means, `len` or `view`."""
    special_convolutions: bool = True
    """Use strips and padded sides, and skip Winograd's algorithm for small batches."""
    tuned_evaluation: bool = True
    """Evaluate with folded normalizations, stacked personal models, and batches that suit the kernel."""
    head_by_order: bool = True
    """Take the layer that runs last as the default head, instead of the one declared last."""
    sizes_by_memory: bool = True
    """Size lanes and evaluation batches by the forward pass's memory, and fine-tune the module of the run's seed."""
    tuned_convolutions: bool = True
    """Use the kernels `convolution` and `tuned_sequential`."""

    def __and__(self, other: NumericRules) -> NumericRules:
        return NumericRules(**{name: allowed and getattr(other, name) for name, allowed in vars(self).items()})


CURRENT_RULES = NumericRules()
_RELEASE_0_5 = NumericRules(extended_native=False, thorough_trials=False, checks_joined_lanes=False)
_RELEASE_0_4 = replace(_RELEASE_0_5, native=False, chunks_dp_sgd=False)
KERNELS_OF_0_3 = replace(
    _RELEASE_0_4,
    avoids_vmap=False,
    stateful_lanes=False,
    caches_features=False,
    extended_convnets=False,
    special_convolutions=False,
    tuned_evaluation=False,
)
RULES_BY_FORMAT = {
    1: replace(KERNELS_OF_0_3, head_by_order=False, sizes_by_memory=False),  # Releases 0.1 and 0.2
    2: replace(KERNELS_OF_0_3, head_by_order=False),  # Release 0.3
    3: _RELEASE_0_4,
    4: _RELEASE_0_5,
    5: CURRENT_RULES,  # Release 0.6
    6: CURRENT_RULES,
}
"""The rules of each release, by the format of the run folders that it writes."""
