"""What a model declares beyond the members of `Model`. `fedsim.core.traits` explains the mechanism."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from fedsim.core.traits import collect_traits

if TYPE_CHECKING:
    from fedsim.models.config import BufferMode, Model
    from fedsim.models.initialization import InitScheme, WeightsFile


class ModelTraits(NamedTuple):
    """The declarations and options of a `model:` section that matter outside its own module."""

    has_per_node_init: bool = False

    buffers: BufferMode | None = None
    hidden: int | tuple[int, ...] = ()
    init: InitScheme | WeightsFile | tuple[float, ...] | tuple[tuple[float, ...], ...] = "module"
    norm: str | None = None
    vocabulary: int | None = None


def read_model_traits(model: Model) -> ModelTraits:
    """Return the traits of a `model:` section, without building its module."""
    return collect_traits(ModelTraits, model)
