"""Read a folder of ExtraSensory's shape as data and as log, and compare the result and the time with pandas.

    python -m benchmarks.sensing [--folder FOLDER | --users 30] [--repeats 5] [--check] [--scaling]

Without `--folder`, the files are made up. Each reading has a process of its own, and the times are CPU seconds
without the imports. `--check` compares the rows, classes, scaling and cohorts with a plain calculation, and
`--scaling` compares a tenth of the users with all.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd

from fedsim.core import ClientData, EnvironmentInfo
from fedsim.data.client_naming import get_client_names
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import Scenario, load

SCENARIO = Path(__file__).parents[1] / "scenarios/traces/extrasensory.yaml"
ACTIVITIES = [
    f"label:{name}" for name in ["LYING_DOWN", "SITTING", "OR_standing", "FIX_walking", "FIX_running", "BICYCLING"]
]
CHARGING = [f"discrete:battery_state:{name}" for name in ("is_charging", "is_full")]
DAY_S = 86_400
PROGRAMS = {
    "pandas": "frames = [pandas.read_csv(file) for file in folder.glob('*.gz')]",
    "fedsim": "data = read(folder)",
}
TIMED = """
import resource, sys, time
from pathlib import Path
import pandas, pyarrow.compute, pyarrow.csv
from benchmarks.sensing import read
folder, small = map(Path, sys.argv[1:])
read(small)
start, before = time.process_time(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
{}
print(time.process_time() - start, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 2**10)
"""


def make_user(user: int, rows: int, sensors: int = 223, labels: int = 51, step_s: int = 60) -> pd.DataFrame:
    """Return the rows of a person who was recorded in a month of their own, and who never reports some labels."""
    rng = np.random.default_rng(user)
    activity = rng.integers(len(ACTIVITIES) + 1, size=rows)
    steps = rng.choice([step_s, 20 * step_s], rows, p=[0.98, 0.02])
    columns = {"timestamp": 1_444_000_000 + user * 33 * DAY_S + rng.integers(DAY_S) + steps.cumsum()}
    for sensor in range(sensors):
        values = (rng.normal(user, 1, rows) + (activity == sensor % 6)).round(6)
        columns[f"acc:{sensor}"] = np.where(rng.random(rows) < 0.1, np.nan, values)
    for name in CHARGING:
        columns[name] = np.repeat(rng.choice([0, 1, np.nan], rows, p=[0.6, 0.3, 0.1]), 10)[:rows]
    for index, name in enumerate([*ACTIVITIES, *(f"label:OTHER_{k}" for k in range(labels - len(ACTIVITIES)))]):
        is_one = (activity == index) | (rng.random(rows) < 0.02)
        columns[name] = np.where(index == user % labels, np.nan, is_one)
    return pd.DataFrame(columns | {"label_source": rng.integers(3, size=rows)})


def write_users(folder: Path, users: int, rows: int, **shape: int) -> Path:
    folder.mkdir()
    for user in range(users):
        path = folder / f"U{user:03}.features_labels.csv.gz"
        make_user(user, rows, **shape).to_csv(
            path, index=False, na_rep="nan", compression={"method": "gzip", "compresslevel": 1}
        )
    return folder


def load_scenario(folder: Path, *overrides: tuple[str, object]) -> Scenario:
    path = str(folder.resolve())
    return load(SCENARIO, [("data.path", path), ("participation.file", path), *overrides])


def read(folder: Path) -> ClientData:
    """Validate the scenario, load its data and replay its log."""
    scenario = load_scenario(folder)
    data = scenario.load_data()
    scenario.participation.process(EnvironmentInfo(0, data.num_clients, client_names=get_client_names(data))).cohort(1)
    return data


def check(folder: Path) -> str:
    """Raise AssertionError unless the shipped scenario equals a calculation with pandas. Return what was compared."""
    scenario = load_scenario(folder)
    experiment = build_experiment(scenario)
    data = scenario.load_data()
    users = [pd.read_csv(file).sort_values("timestamp") for file in sorted(folder.glob("*.gz"))]
    labeled = [frame[frame[ACTIVITIES].sum(axis=1) == 1] for frame in users]
    train = [frame[: len(frame) - len(frame) // 5] for frame in labeled]
    test = pd.concat(frame[len(frame) - len(frame) // 5 :] for frame in labeled)
    np.testing.assert_equal(data.num_examples, [len(frame) for frame in train])
    pooled = pd.concat(train)
    names = [
        name
        for name in pooled.dropna(axis=1, how="all").columns[1:]
        if not name.startswith("label") and "battery" not in name
    ]
    medians = pooled[names].median()
    filled = pooled[names].fillna(medians)
    mean = filled.mean()
    std = filled.std(ddof=0).where(filled.nunique() > 1, 1.0)
    for frame, examples in ((pooled, data.select_examples(data.order)), (test, data.test)):
        np.testing.assert_equal(data.values[examples.y], frame[ACTIVITIES].fillna(0).idxmax(axis=1).to_numpy(str))
        np.testing.assert_allclose(examples.x, (frame[names].fillna(medians) - mean) / std, rtol=1e-4, atol=1e-4)

    times = [frame["timestamp"].to_numpy() - frame["timestamp"].min() // DAY_S * DAY_S for frame in users]
    first = min(own[0] for own in times)
    length = max(own[-1] for own in times) + 600 - first
    charges = [(frame[CHARGING] == 1).any(axis=1).to_numpy() for frame in users]
    total = 0
    for round in range(1, scenario.rounds + 1):
        now = first + (round - 1) * 1800 % length
        rows = [own.searchsorted(now, "right") - 1 for own in times]
        online = [k for k, row in enumerate(rows) if row >= 0 and charges[k][row] and now < times[k][row] + 600]
        np.testing.assert_equal(experiment.process.cohort(round), online)
        total += len(online)
    return (
        f"equal to pandas: {len(users)} users, {len(pooled):,} training and {len(test):,} test rows, {len(names)} "
        f"features, {data.num_classes} classes, {total:,} participations in {scenario.rounds} rounds"
    )


def measure(name: str, folder: Path, small: Path) -> list[float]:
    command = [sys.executable, "-c", TIMED.format(PROGRAMS[name]), folder, small]
    return [float(word) for word in subprocess.check_output(command, cwd=SCENARIO.parents[2]).split()]


def compare(readings: dict[str, tuple[str, Path]], small: Path, repeats: int) -> None:
    results = np.array([[measure(*reading, small) for reading in readings.values()] for _ in range(repeats)])
    for name, (seconds, megabytes) in zip(readings, np.median(results, axis=0), strict=True):
        print(f"{name}: {seconds:.2f} s, {megabytes:.0f} MiB")
    print("ratio: time {:.2f}, memory {:.2f}".format(*np.median(results[:, 1] / results[:, 0], axis=0)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--users", type=int, default=30)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--scaling", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = (options.folder or write_users(Path(name, "all"), options.users, 4000)).resolve()
        if options.check:
            print(check(folder))
            return
        small = write_users(Path(name, "small"), 2, 100, sensors=3)
        readings = {"pandas": ("pandas", folder), "fedsim": ("fedsim", folder)}
        if options.scaling:
            tenth = Path(name, "tenth")
            tenth.mkdir()
            for file in sorted(folder.glob("*.gz"), key=lambda file: file.stat().st_size)[5::10]:
                (tenth / file.name).symlink_to(file)
            readings = {"a tenth of the users": ("fedsim", tenth), "all users": ("fedsim", folder)}
        compare(readings, small, options.repeats)


if __name__ == "__main__":
    main()
