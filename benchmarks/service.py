"""Measure the service's response times over loopback, on a store of 200 runs with 5,000 rounds each.

    python -m benchmarks.service [--runs 200] [--rounds 5000] [--times 40]
    python -m benchmarks.service --runs 5000 --rounds 20    (a store of many short runs)

Targets: the list page and a run's page take under 0.3 s (95th percentile), and a comparison of 20 runs keeps the last
point of each curve. With 5,000 runs, the list takes under 0.3 s and a search under 0.5 s, both in the dashboard and in
`fedsim runs`. The CPU time of client and server together is also reported, because a busy machine does not change it.
"""

import argparse
import contextlib
import io
import sqlite3
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import numpy as np

from fedsim.cli import main as fedsim_command
from fedsim.metrics import METRICS, RunEnded, RunStarted
from fedsim.service.app import create_app
from fedsim.service.http_server import Server, open_listening_socket
from fedsim.store import tags
from fedsim.store.database import Store

EVALUATED = ("evaluate_s", "test_accuracy", "test_loss")
REPORTED = (
    "bytes_down", "bytes_up", "choose_s", "cohort_size", "collect_s", "empty_round", "evaluate_s", "idle_s",
    "memory_age_max", "memory_age_mean", "messages", "num_crashed", "num_invited", "num_lost", "objective_tv",
    "params_norm", "record_s", "reduce_s", "round_s", "send_s", "ship_s", "step_s", "test_accuracy", "test_loss",
    "train_loss", "train_s", "update_norm", "update_variance", "wire_bytes",
)  # fmt: skip
SCENARIO = "name: bench\nseed: {}\nclient: {{lr: 0.1}}\nstrategy: {{name: fedstale, beta: {}}}\n"
FILLER = "".join(f"section{k}:\n  key: {k}\n  other: word\n" for k in range(60))
"""Text that pads a scenario to the length of a real resolved scenario."""


def fill(file: Path, runs: int, rounds: int) -> None:
    """Write synthetic runs directly into the database's tables, which is much faster than recording them."""
    assert all(name in METRICS for name in REPORTED)
    begun = []
    with Store(file) as store:
        for k in range(runs):
            about = {"num_clients": 100, "rounds": rounds, "wall_time": float(k)}
            text = SCENARIO.format(k % 5, k // 5) + FILLER
            origin = {"scenario": text, "folder": str(file.parent / f"study{k // 50}" / name(k))}
            begun.append(RunStarted(run=name(k), name="bench", strategy="fedstale", seed=k % 5, **origin, **about))
        store.write(begun)
        tags.add_tag(store, [name(k) for k in range(0, runs, 7)], "seventh", "as in the paper")
    rng = np.random.default_rng(1)
    connection = sqlite3.connect(file, isolation_level=None)
    connection.execute("PRAGMA synchronous=OFF")
    connection.execute("BEGIN")
    for k in range(runs):
        connection.executemany("INSERT INTO metrics VALUES (?, ?, ?, ?)", values(name(k), rounds, rng))
        connection.executemany(
            "INSERT INTO blobs VALUES (?, 'participants', ?, '<i8', '[10]', ?)", cohorts(name(k), rounds, rng)
        )
    connection.execute("UPDATE runs SET round = ?", (rounds,))
    connection.execute("COMMIT")
    connection.close()
    with Store(file) as store:
        store.write([RunEnded(run=name(k), status="completed") for k in range(runs - 1)])


def name(k: int) -> str:
    return f"{k:016x}"


def values(run: str, rounds: int, rng: np.random.Generator) -> Iterator[tuple[str, str, int, float]]:
    for metric in REPORTED:
        which = range(0, rounds + 1, 10) if metric in EVALUATED else range(1, rounds + 1)
        yield from ((run, metric, r, value) for r, value in zip(which, rng.random(len(which)).tolist(), strict=True))


def cohorts(run: str, rounds: int, rng: np.random.Generator) -> Iterator[tuple[str, int, bytes]]:
    for r in range(1, rounds + 1):
        yield run, r, np.sort(rng.choice(100, 10, replace=False)).astype("<i8").tobytes()


def timed(what: str, times: int, call: Callable[[int], int]) -> None:
    """Time `times` calls, each for another run, and print the median and the 95th percentile."""
    seconds, spent, size = [], [], 0
    for k in range(times):
        begin, used = time.perf_counter(), time.process_time()
        size = call(k)
        seconds.append(time.perf_counter() - begin)
        spent.append(time.process_time() - used)
    low, high, work = *np.quantile(seconds, [0.5, 0.95]), np.quantile(spent, 0.95)
    times_text = f"median {1e3 * low:7.1f} ms   p95 {1e3 * high:7.1f} ms   CPU {1e3 * work:7.1f} ms"
    print(f"{what:<46} {times_text}   {size / 1e3:8.1f} kB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=5000)
    parser.add_argument("--times", type=int, default=40)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "fedsim.db"
        begin = time.perf_counter()
        fill(file, given.runs, given.rounds)
        size = file.stat().st_size / 1e6
        print(
            f"{given.runs} runs x {given.rounds} rounds: {size:.0f} MB, filled in {time.perf_counter() - begin:.0f} s"
        )
        with Store(file, busy_s=10.0) as store, open_listening_socket("127.0.0.1", 0) as opened:
            server = Server(create_app(store))
            thread = threading.Thread(target=server.run, kwargs={"sockets": [opened]}, daemon=True)
            thread.start()
            with httpx.Client(base_url=f"http://127.0.0.1:{opened.getsockname()[1]}", timeout=60) as client:
                ask_all(client, file, given.runs, given.rounds, given.times)
            server.should_exit = True
            thread.join()


def command(*arguments: str) -> int:
    """Run a fedsim command in this process, and return the length of its output."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output):
        assert fedsim_command(list(arguments)) == 0
    return len(output.getvalue())


def ask_all(client: httpx.Client, file: Path, runs: int, rounds: int, times: int) -> None:
    """Time the requests that the dashboard's pages make, and the command `fedsim runs`."""

    def get(path: str) -> int:
        answer = client.get(path)
        assert answer.status_code == 200, answer.text
        return len(answer.content)

    def a_run(k: int) -> str:
        return name(k * 37 % runs)

    def page(k: int) -> int:
        """Request what a run's page needs: its metadata, its curves and its participation."""
        run = f"/api/runs/{a_run(k)}"
        size = get(run) + get(f"{run}/participation?rows=100&columns=200")
        with client.stream("GET", f"{run}/stream") as answer:
            lines = answer.iter_lines()
            assert next(lines) == "event: snapshot"
            return size + len(next(lines))

    def compared(k: int) -> int:
        chosen = "&".join(f"run={name((20 * k + j) % runs)}" for j in range(min(20, runs)))
        answer = client.get(f"/api/compare?{chosen}&metric=update_variance&x=bytes&points=600")
        assert all(run["round"][-1] == rounds and len(run["y"]) <= 600 for run in answer.json()["runs"])
        return len(answer.content)

    timed("`fedsim runs`, without the start of Python", times, lambda _: command("runs", "--store", str(file)))
    search = ("runs", "--store", str(file), "--search")
    timed("`fedsim runs --search`, likewise", times, lambda k: command(*search, f"paper study{k}"))
    get("/api/runs")  # the first answer opens the database
    timed("the page itself", times, lambda _: get("/"))
    timed(
        f"list of {runs} runs, first page with sparklines",
        times,
        lambda k: get(f"/api/runs?spark=40&limit=50&offset={k % 4}&differs=1"),
    )
    timed("search in names, groups, tags", times, lambda k: get(f"/api/runs?spark=40&limit=50&text=paper+study{k}"))
    timed("all 200 at once with sparklines", times, lambda _: get("/api/runs?spark=40&limit=200"))
    timed("a run's page: facts, curves, participation", times, page)
    timed("rounds since the last 10", times, lambda k: get(f"/api/runs/{a_run(k)}/rounds?since={rounds - 10}"))
    timed("compare 20 runs over bytes, thinned", max(5, times // 4), compared)
    timed("/metrics", times, lambda _: get("/metrics"))


if __name__ == "__main__":
    main()
