"""Compile the native library.

Installation does this. After a change of the sources, run:

    python -m fedsim.clients.kernels.native.build [--portable]

`CC` names the compiler, GCC or Clang. The installer runs this file, so it imports only the standard library.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import platform
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

FOLDER = Path(__file__).resolve().parent
SOURCES = FOLDER / "c"
FLAGS = (
    "-std=gnu11",
    "-O3",
    "-ffp-contract=off",
    "-fno-math-errno",
    "-fno-strict-aliasing",
    "-fPIC",
    "-fvisibility=hidden",
)
AVX2_FLAGS = ("-mavx2", "-mfma")
WIDE_FLAGS = ("-mavx512f",)
"""The flags for the second compilation of the sources that include wide.h, which explains it."""
PORTABLE_FLAGS = ("-DFEDSIM_PORTABLE", "-DFEDSIM_SMALL_CODE", "-O2")


class BuildError(Exception):
    """The compiler is missing or has failed."""


def hash_sources() -> str:
    """Return a short hash of the C sources."""
    digest = hashlib.sha256(" ".join(FLAGS).encode())
    for path in sorted(SOURCES.glob("*.[ch]")):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


def name_library(digest: str) -> str:
    """Return the library's file name. It holds the hash of the sources, so that a stale build is never loaded."""
    # With the first dot, tools that list a package's modules do not take the file for one.
    return f"libfedsim-{platform.machine()}.{digest}.so"


def find_compiler() -> list[str]:
    """Return the command of the C compiler."""
    installed = next(filter(shutil.which, ("cc", "gcc", "clang")), "cc")
    return shlex.split(os.environ.get("CC") or installed)


def compile_sources(
    command: Sequence[str], target: Path, link: Sequence[str] = ("-shared",), wide: Sequence[str] | None = None
) -> None:
    """Compile the sources in parallel with `command`, and link them into `target`, which appears only when whole.

    With the flags `wide`, the target also gets the functions for wide vectors.
    """

    def run(*arguments: str | Path) -> None:
        try:
            subprocess.run([*command, *arguments], check=True, capture_output=True, text=True)
        except OSError as error:
            raise BuildError(f"cannot run the C compiler {command[0]}: {error.strerror}") from error
        except subprocess.CalledProcessError as error:
            raise BuildError(f"the C compiler {command[0]} failed\n{error.stderr}".strip()) from error

    sources = sorted(SOURCES.glob("*.c"))
    units: list[list[str | Path]] = [[source] if wide is None else [source, "-DFEDSIM_HAS_WIDE"] for source in sources]
    if wide is not None:
        units += [[source, "-DFEDSIM_WIDE", *wide] for source in sources if b'#include "wide.h"' in source.read_bytes()]
    with tempfile.TemporaryDirectory(dir=target.parent, prefix=".build") as name:
        objects = [Path(name, f"{number}.o") for number in range(len(units))]
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            list(pool.map(lambda unit, path: run("-c", *unit, "-o", path), units, objects))
        run(*link, *objects, "-lm", "-o", Path(name, target.name))
        Path(name, target.name).replace(target)


def build_library(folder: Path = FOLDER, *, portable: bool = False) -> Path:
    """Build the library for this kind of processor in `folder`, and remove stale builds."""
    target = folder / name_library(hash_sources())
    command = [*find_compiler(), *FLAGS]
    if portable:
        compile_sources([*command, *PORTABLE_FLAGS], target)
    elif platform.machine().lower() in ("x86_64", "amd64"):
        compile_sources([*command, *AVX2_FLAGS], target, wide=WIDE_FLAGS)
    else:
        compile_sources(command, target)
    for stale in set(folder.glob(name_library("*"))) - {target}:
        stale.unlink()
    return target


def main() -> None:
    """Build the library in place."""
    parser = argparse.ArgumentParser(description="Compile fedsim's native library.")
    parser.add_argument("--portable", action="store_true", help="use plain C: the same bits, but far slower")
    parser.add_argument("--if-stale", action="store_true", help="keep a library that matches the sources")
    options = parser.parse_args()
    if options.if_stale and (FOLDER / name_library(hash_sources())).exists():
        return
    try:
        parser.exit(0, f"built {build_library(portable=options.portable)}\n")
    except (BuildError, OSError) as error:
        parser.exit(
            2, f"{error}\nThe build needs GCC or Clang, which CC can name, and the right to write to {FOLDER}\n"
        )


if __name__ == "__main__":
    main()
