"""Rounding a window to whole rounds does not change a probability much in silence."""

import pytest

from fedsim.core import EnvironmentInfo
from fedsim.participation.processes.cyclic import Cyclic, _warn_about_rounding


@pytest.mark.parametrize(
    ("period", "probabilities", "named"),
    [(10, (0.14, 0.01), ["0.01"]), (10, (0.14, 0.5), ["0.14"]), (100, (0.14, 0.01), []), (100, (0.0249, 0.0251), [])],
)
def test_the_rarest_moved_probability_is_named_once(period, probabilities, named, caplog):
    _warn_about_rounding.cache_clear()
    for seed in (1, 2):
        Cyclic(period=period, probabilities=probabilities).process(EnvironmentInfo(seed, 2))
    for message, value in zip(caplog.messages, named, strict=True):
        assert "participation.period" in message
        assert value in message
