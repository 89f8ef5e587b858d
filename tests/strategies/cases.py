"""Keep a few cases of a test matrix in `./check --all`, and leave the others to `./check --full`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import pytest


def mark_full_except(cases: Mapping[str, Any] | Iterable[str], *kept: str) -> list[Any]:
    """Return named cases as pytest parameters, and mark all but those in `kept` as `full`."""
    named = cases if isinstance(cases, Mapping) else {name: name for name in cases}
    assert set(kept) <= set(named), f"unknown cases: {set(kept) - set(named)}"
    return [pytest.param(case, id=name, marks=() if name in kept else pytest.mark.full) for name, case in named.items()]
