"""Client optimizers, such as `client: {optimizer: adam}`, with the same arithmetic as torch.optim.

To add one, create a module with a dataclass whose fields are the `client:` keys that the optimizer takes.
"""

from __future__ import annotations

from dataclasses import fields
from functools import cache

from fedsim.core import LocalTrainingConfig
from fedsim.core.config.catalog import discover_config_classes
from fedsim.optimizers.base import Optimizer


@cache
def get_catalog() -> dict[str, type[Optimizer]]:
    """Return the classes of the client optimizers, by their names in `client.optimizer`.

    >>> sorted(get_catalog())
    ['adagrad', 'adam', 'adamw', 'sgd']
    """
    return discover_config_classes(__name__, __path__, "name")


def list_optimizer_options(cls: type[Optimizer]) -> tuple[str, ...]:
    """Return the names of a local optimizer's options, as they are written in a scenario's `client:` section.

    >>> list_optimizer_options(get_catalog()["adam"])
    ('weight_decay', 'betas', 'eps')
    """
    return tuple(f.name for f in fields(cls) if f.name != "name")


def create_optimizer(work: LocalTrainingConfig) -> Optimizer:
    """Create the optimizer for local training that a scenario's `client:` section describes.

    Options that the section does not set keep the optimizer's defaults.

    >>> create_optimizer(LocalTrainingConfig(optimizer="adam")).betas
    (0.9, 0.999)
    """
    cls = get_catalog()[work.optimizer]
    settings = {name: getattr(work, name) for name in list_optimizer_options(cls)}
    return cls(**{name: value for name, value in settings.items() if value is not None})
