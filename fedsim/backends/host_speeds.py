"""Estimate how fast each host trains, from the times of the last rounds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import median_low

WINDOW_S = 0.1
"""Shorter rounds are added up until a host has trained for this long."""
CERTAIN_S = 2.0
"""A slowdown counts at once if it costs this long. Otherwise it may be a pause, and the next window must confirm it."""
WARM_UP_S = 20.0
"""A host's first window includes imports and compilation, so it counts only if it is longer than this."""
TOLERANCE = 1.15
"""Hosts within this factor of the median count as equal, because a plan that follows noise is uneven."""
RETRY_SHARE = 0.05
"""About the share of a run's time that goes into finding out whether an idle host is still slow."""


@dataclass
class _Estimate:
    example_s: float
    latest_example_s: float
    idle_windows: int = 0


class HostSpeeds:
    """Each host's speed relative to the median host. A host that has not been measured has speed 1."""

    def __init__(self) -> None:
        self.unusual: dict[int, float] = {}
        """The speeds other than 1."""
        self._estimates: dict[int, _Estimate] = {}
        self._warm: set[int] = set()
        self._seconds: dict[int, float] = defaultdict(float)
        self._examples: dict[int, float] = defaultdict(float)

    def __getitem__(self, host: int) -> float:
        return self.unusual.get(host, 1.0)

    def record(self, seconds: Mapping[int, float], examples: Mapping[int, float]) -> None:
        """Note how long each host has trained in a round, and on how many examples."""
        for host, count in examples.items():
            if count and seconds.get(host):
                self._seconds[host] += seconds[host]
                self._examples[host] += count
        if max(self._seconds.values(), default=0.0) < WINDOW_S:
            return
        for estimate in self._estimates.values():
            estimate.idle_windows += 1
        for host in list(self._seconds):
            self._measure(host, self._seconds.pop(host), self._examples.pop(host))
        if self._estimates:
            self._compare()

    def forget(self, host: int) -> None:
        """Drop what is known of a host that has ended."""
        self._warm.discard(host)
        for by_host in (self.unusual, self._estimates, self._seconds, self._examples):
            by_host.pop(host, None)

    def _measure(self, host: int, seconds: float, examples: float) -> None:
        is_warm = host in self._warm
        self._warm.add(host)
        if not is_warm and seconds < WARM_UP_S:
            return
        latest = seconds / examples
        previous = self._estimates[host].latest_example_s if host in self._estimates else latest
        is_certain = seconds - previous * examples > CERTAIN_S
        self._estimates[host] = _Estimate(latest if is_certain else min(latest, previous), latest)

    def _compare(self) -> None:
        fastest = min(estimate.example_s for estimate in self._estimates.values())
        # An idle host seems ever faster until it gets work. After k windows, that costs k * RETRY_SHARE of one.
        example_s = {
            host: max(fastest, estimate.example_s / (1 + RETRY_SHARE * estimate.idle_windows))
            for host, estimate in self._estimates.items()
        }
        usual = median_low(example_s.values())
        speeds = {host: usual / seconds for host, seconds in example_s.items()}
        self.unusual = {host: speed for host, speed in speeds.items() if not 1 / TOLERANCE < speed < TOLERANCE}
