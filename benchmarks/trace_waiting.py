"""Wait through an empty week under `pace: ready` at `round_s: 1`.

python -m benchmarks.trace_waiting [CLIENTS]
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from time import process_time

from fedsim.core import EnvironmentInfo
from fedsim.participation.processes.trace import Trace
from fedsim.participation.traces.options import WEEK_S
from fedsim.participation.traces.pace import LogTime, Pace


def main(clients: int = 100_000) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "log.csv")
        rows = (f"{k},0,1\n{k},{WEEK_S + 1 + k},{WEEK_S + 60 + k}\n" for k in range(clients))
        path.write_text("device,start,end\n" + "".join(rows))
        pace = Pace(Trace(file=str(path), round_s=1, pace="ready").process(EnvironmentInfo(0, clients)))
    time = LogTime()
    start = process_time()
    for round in (1, 2):
        pace.schedule_round(round, time)
        time = pace.add_round(round, time, None)
    print(f"{clients:,} clients: round 2 ends at {time.elapsed_s:,.0f} s, found in {process_time() - start:.3f} CPU s")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
