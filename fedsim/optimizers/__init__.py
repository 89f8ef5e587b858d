"""Client optimizers, such as `client: {optimizer: adam}`, with the same arithmetic as torch.optim.

To add one, create a module with a dataclass whose fields are the `client:` keys that the optimizer takes.
"""

from __future__ import annotations

from dataclasses import fields
from functools import cache

from fedsim.core import LocalWork
from fedsim.core.config.catalogue import discover
from fedsim.optimizers.config import Optimizer


@cache
def catalogue() -> dict[str, type[Optimizer]]:
    """Return the classes of the client optimizers, by their names in `client.optimizer`.

    >>> sorted(catalogue())
    ['adagrad', 'adam', 'adamw', 'sgd']
    """
    return discover(__name__, __path__, "name")


def options(cls: type[Optimizer]) -> tuple[str, ...]:
    """Return the `client:` keys that an optimizer takes.

    >>> options(catalogue()["adam"])
    ('weight_decay', 'betas', 'eps')
    """
    return tuple(f.name for f in fields(cls) if f.name != "name")


def chosen(work: LocalWork) -> Optimizer:
    """Create the optimizer that the `client:` section `work` selects. Unset options keep the optimizer's defaults.

    >>> chosen(LocalWork(optimizer="adam")).betas
    (0.9, 0.999)
    """
    cls = catalogue()[work.optimizer]
    settings = {name: getattr(work, name) for name in options(cls)}
    return cls(**{name: value for name, value in settings.items() if value is not None})


__all__ = ["Optimizer", "catalogue", "chosen", "options"]
