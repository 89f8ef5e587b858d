"""What `server.average_rounds` adds to a round of the card `real-fleet`, apart from evaluations.

    python -m benchmarks.average [KEY=VALUE ...]

It needs the card's data. The cost is far below the noise between two runs, so it is timed within one run of FedAvg.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from itertools import pairwise
from time import thread_time
from unittest.mock import patch

import fedsim
from fedsim.engine.round.averaging import AverageModels
from fedsim.engine.round.feature import RoundRecord
from fedsim.study.cards.reproduce import load_paper_reproduction_card


def main() -> None:
    """Print the median CPU time of a round, and of the averaging in it."""
    overrides = ["rounds=100", "evaluate={every: 1000}", "engine={kind: serial, nodes: 1}", *sys.argv[1:]]
    scenario = load_paper_reproduction_card("real-fleet", overrides)
    after_step = AverageModels.after_step
    starts: list[float] = []
    costs: list[float] = []

    def timed(feature: AverageModels, record: RoundRecord) -> None:
        starts.append(thread_time())
        after_step(feature, record)
        costs.append(thread_time() - starts[-1])

    with tempfile.TemporaryDirectory() as folder, patch.object(AverageModels, "after_step", timed):
        fedsim.run(scenario, out=f"{folder}/run")
    cost = statistics.median(costs)
    rest = statistics.median(after - before for before, after in pairwise(starts)) - cost
    print(f"averaging adds {1e3 * cost:.3f} ms to a round of {1e3 * rest:.1f} ms: {cost / rest:+.2%}")


if __name__ == "__main__":
    main()
