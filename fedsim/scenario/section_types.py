"""The types of a scenario's strategy, model and data: exact in fedsim's source, and `Any` in users' programs.

A user knows which strategy their file selects, so their `scenario.strategy.beta` must pass a type checker. fedsim's own
code must handle every strategy. Its mypy settings list `CHECKING_FEDSIM` under `always_true`, which selects the second
branch. Python and all other type checks take the first.
"""

from typing import Any, Final, TypeAlias

CHECKING_FEDSIM: Final = False

if not CHECKING_FEDSIM:
    StrategySection: TypeAlias = Any
    ModelSection: TypeAlias = Any
    DataSection: TypeAlias = Any
else:
    from fedsim.core import Strategy
    from fedsim.data.traits import DataConfig
    from fedsim.models.config import Model

    # Pyright prefers the last annotated declaration, so these have no annotation.
    StrategySection = Strategy  # type: ignore[misc, unused-ignore]
    ModelSection = Model  # type: ignore[misc, unused-ignore]
    DataSection = DataConfig  # type: ignore[misc, unused-ignore]
