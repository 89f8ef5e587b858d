"""A client that a buffered server sends one model twice gets new random numbers, also in the user's own loop."""

from pathlib import Path

import pytest

import fedsim

LOOP = """
import zlib, torch
from fedsim import LocalTrainingResult

class Loop:
    def train(self, module, batches, start, round, rng, state, client):
        seen = zlib.crc32(b"".join(x.numpy().tobytes() for x, _ in batches))
        job = 1 if state is None else state + 1
        with open("jobs.txt", "a") as file:
            print(client, job, round, seen, rng.integers(1 << 60), torch.randint(1 << 60, ()).item(), file=file)
        return LocalTrainingResult(module, {}, job)
"""


@pytest.mark.slow
def test_each_job_has_its_own_batches_and_generators(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("work.py").write_text(LOOP)
    scenario = {
        "name": "s",
        "rounds": 4,
        "data": {"dataset": "digits", "clients": 20},
        "model": "linear",
        "strategy": "fedbuff",
        "client": {"local_steps": 3, "batch_size": 8, "work": "./work.py:Loop"},
        "server": {"kind": "buffered", "buffer": 10, "concurrency": 20},
        "devices": {"steps_per_s": {"law": "lognormal", "median": 10, "sigma": 1}},
        "engine": {"kind": "serial", "nodes": 1},
    }
    fedsim.run(scenario)
    jobs = {tuple(line.split()) for line in Path("jobs.txt").read_text().splitlines()}
    clients, _, rounds, *draws = zip(*jobs, strict=True)
    assert len({*zip(clients, rounds, strict=True)}) < len(jobs)
    assert [len({*column}) for column in draws] == [len(jobs)] * 3
