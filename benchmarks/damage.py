"""Corrupt the files of a finished run, one at a time, and check that `fedsim verify` detects it.

    python benchmarks/damage.py [--damages 500] [--seed 0] [--whole 20]

For each kind of damage, it prints how often it was detected (exit code 1), was missed (exit code 0),
or caused another exit code or a traceback. Every damaged run is checked against its checksums. The first `--whole` of
them also go through the complete command, which trains again.
"""

from __future__ import annotations

import argparse
import random
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import fedsim
from fedsim.cli import main as command
from fedsim.run_folder.checksums import find_damaged_files

SCENARIO = {
    "name": "damage",
    "seed": 4,
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[1.0, 0.0], [0.0, 1.0], [3.0, 2.0]]},
    "model": {"name": "point", "init": [0.0, 0.0]},
    "client": {"local_steps": 1, "lr": 0.1},
    "strategy": {"name": "fedavg"},
    "evaluate": {"every": 2},
    "checkpoint": {"every": 2, "keep": 2},
}


def flip(content: bytes, random: random.Random) -> bytes:
    """Return a file's content with one random bit flipped."""
    place = random.randrange(len(content))
    return content[:place] + bytes([content[place] ^ (1 << random.randrange(8))]) + content[place + 1 :]


def cut(content: bytes, random: random.Random) -> bytes:
    """Return a file's content truncated at a random position."""
    return content[: random.randrange(len(content))]


def drop(content: bytes, random: random.Random) -> bytes:
    """Return a file's content with one random byte removed."""
    place = random.randrange(len(content))
    return content[:place] + content[place + 1 :]


def append(content: bytes, random: random.Random) -> bytes:
    """Return a file's content with random bytes appended."""
    return content + random.randbytes(random.randrange(1, 40))


def garbage(content: bytes, random: random.Random) -> bytes:
    """Return random bytes of the same length as a file's content."""
    return random.randbytes(len(content))


def remove(content: bytes, random: random.Random) -> None:
    """Return None, which means that the file is deleted."""


KINDS: tuple[Callable[[bytes, random.Random], bytes | None], ...] = (flip, cut, drop, append, garbage, remove)


def damaged(folder: Path, place: Path, random: random.Random) -> tuple[Path, str, str]:
    """Copy a run folder and corrupt one file in it. Return the copy, the kind of damage and the file's name."""
    copy = Path(shutil.copytree(folder, place / "run", dirs_exist_ok=False))
    file = random.choice(sorted(path for path in copy.rglob("*") if path.is_file()))
    kind = random.choice(KINDS)
    before = file.read_bytes()
    content = kind(before, random)
    while content == before:
        content = kind(before, random)
    if content is None:
        file.unlink()
    else:
        file.write_bytes(content)
    return copy, kind.__name__, file.relative_to(copy).as_posix()


def main() -> None:
    """Corrupt many copies of a run, verify each, and print how often the damage was detected."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--damages", type=int, default=500)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--whole", type=int, default=20)
    options = parser.parse_args()
    source = random.Random(options.seed)
    table: dict[str, Counter[str]] = {}
    with tempfile.TemporaryDirectory(prefix="fedsim-damage-") as name:
        run = fedsim.run(SCENARIO, out=Path(name) / "whole")
        assert command(["verify", str(run.folder)]) == 0
        for number in range(options.damages):
            place = Path(name) / f"{number}"
            copy, kind, file = damaged(run.folder, place, source)
            row = table.setdefault(kind, Counter())
            try:
                detected = bool(find_damaged_files(copy))
                code = command(["verify", str(copy)]) if number < options.whole else int(detected)
                row[{0: "missed", 1: "detected"}.get(code, f"exit {code}")] += 1
                if code != 1 or not detected:
                    print(f"{kind} of {file}: exit {code}")
            except Exception as error:  # Any exception is a bug in fedsim, so it is counted.
                row["traceback"] += 1
                print(f"{kind} of {file}: {type(error).__name__}: {error}")
            shutil.rmtree(place)
    columns = ("detected", "missed", "traceback", "exit 2", "exit 7")
    print(f"{'damage':10}" + "".join(f"{column:>11}" for column in columns))
    for kind, row in sorted(table.items()):
        print(f"{kind:10}" + "".join(f"{row[column]:11}" for column in columns))


if __name__ == "__main__":
    main()
