"""Choose which cases of a long test matrix `./check --all` runs. `./check --full` runs all of them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest


def full_except(cases: Iterable[Any], *quick: int | str) -> list[Any]:
    """Mark parameters as `full`, except those in `quick`. A case is chosen by position, or by value if it is a string.

    A tuple stands for the values of several parameters.
    """
    params, unused = [], set(quick)
    for position, case in enumerate(cases):
        assert not hasattr(case, "marks"), "pass plain values, not pytest.param"
        chosen = {position, case if isinstance(case, str) else position} & set(quick)
        unused -= chosen
        values = case if isinstance(case, tuple) else (case,)
        params.append(pytest.param(*values, marks=() if chosen else pytest.mark.full))
    assert not unused, f"there are no such cases: {unused}"
    return params
