"""The one rule for the digits of a result, in every table and view.

A mean has three significant digits. A fraction, such as an accuracy, has three decimals instead, or one in percent. The
spread has the same decimals as its mean, so a mean reads the same whichever spread stands beside it.
"""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from math import isfinite

from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.metric import Metric


@dataclass(frozen=True)
class Digits:
    """A number of decimals, and the power of ten that is written separately, if any.

    >>> digits = Digits.choose(4.0e-5)
    >>> digits.format(4.0e-5), digits.format(1.2e-6), Digits.choose(0.7345, scale=1).format(0.7345)
    ('4.00e-05', '0.12e-05', '0.734')
    """

    decimals: int
    power: int = 0

    @classmethod
    def choose(cls, mean: float, scale: float | None = None) -> Digits:
        """Return the digits of a mean. `scale` is 1 for a fraction, and 100 for one in percent."""
        if scale is not None:
            return cls(1 if scale == 100 else 3)
        power = Decimal(f"{mean:.2e}").adjusted() if mean and isfinite(mean) else 0
        return cls(max(0, 2 - power)) if -3 <= power < 7 else cls(2, power)

    def format_mantissa(self, value: float, sign: str = "") -> str:
        """Format a finite number without its power of ten. `sign` is "+" to write a plus."""
        # Twelve digits first, so that neither percent nor the order of a sum decides a tie.
        return f"{Decimal(f'{value:.12g}').scaleb(-self.power):{sign}z.{self.decimals}f}"

    def format(self, value: float, sign: str = "") -> str:
        """Format a number, or return a dash if it is not finite."""
        if not isfinite(value):
            return "–"
        return self.format_mantissa(value, sign) + (f"e{self.power:+03d}" if self.power else "")


def choose_digits(value: float, metric: Metric | str = "") -> Digits:
    """Return the digits for a value that is not shown in percent. A plugin's metric needs the runs' declaration."""
    declaration = MetricCatalog().define(metric) if isinstance(metric, str) else metric
    return Digits.choose(value, 1 if declaration.most == 1 and not declaration.signed else None)


def format_number(value: float, form: str) -> str:
    """Format a number, or return a dash if it is not finite."""
    return f"{value:{form}}" if isfinite(value) else "–"
