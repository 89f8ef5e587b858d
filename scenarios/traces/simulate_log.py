"""Write fleet-log.csv: two weeks in which 40 simulated vans were parked within reach of a network."""

from datetime import datetime, timedelta
from pathlib import Path
from random import Random


def simulate_log() -> str:
    """Return the log. Most vans park at night, some by day, and their reliability differs widely."""
    random = Random(0).random
    sessions = []
    for van in range(1, 41):
        usual_hour = 7 if van % 3 == 0 else 17
        reliability = 0.15 + 0.85 * random() ** 2
        for day in range(15):
            if random() < reliability:
                start = datetime(2024, 3, 3) + timedelta(days=day, hours=usual_hour + 6 * random())
                sessions.append((start, start + timedelta(hours=2 + 12 * random()), van))
    rows = (f"van-{van:02},{start:%Y-%m-%d %H:%M},{end:%Y-%m-%d %H:%M}\n" for start, end, van in sorted(sessions))
    return "vehicle,parked,left\n" + "".join(rows)


if __name__ == "__main__":
    Path(__file__).with_name("fleet-log.csv").write_text(simulate_log())
