"""Write measured tables into their sections of `benchmarks/results.md`."""

from __future__ import annotations

import os
import platform
import re
import shlex
import sys
from pathlib import Path

from fedsim.analysis.render.markdown import join_cells
from fedsim.clients.kernels.native.library import describe_vectors
from fedsim.clients.reproducible_numerics import set_reproducible_numerics

RESULTS = Path(__file__).with_name("results.md")
LOAD_AT_START = os.getloadavg()[0]
table = join_cells


def circumstances() -> str:
    """Describe the hardware, the software with the vectors that it uses, and the load average before the benchmark."""
    found = set_reproducible_numerics()
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return (
        f"{found['processor']}, {os.cpu_count()} cores, {memory:.0f} GiB; Python {platform.python_version()}, torch "
        f"{found['torch']} ({found['cpu_capability']}, MKL {found.get('mkl_cbwr', 'none')}, "
        f"{found['threads']} thread); "
        f"native library ({describe_vectors() or 'none'}); load {LOAD_AT_START:.1f}"
    )


def publish(section: str, text: str, should_save: bool) -> None:
    """Print a table with the command and the circumstances that gave it, and optionally save it in a section."""
    arguments = [word for word in sys.argv[1:] if word != "--save"]
    script = Path(sys.argv[0].removesuffix("__main__.py")).stem
    command = shlex.join(["python", "-m", f"benchmarks.{script}", *arguments])
    text += f"\n\n`{command}`. {circumstances()}."
    print(text)
    if should_save:
        save(section, text)


def save(section: str, text: str) -> None:
    """Replace a section of the results page from its first table on."""
    whole = RESULTS.read_text()
    # A table names its machine only if that differs from the one at the top.
    if usual := re.search(r"^The machine: (.+)\.$", whole, re.MULTILINE):
        text = text.replace(f"{usual[1]}; load", "Load")
    found = re.search(rf"^(##+ {re.escape(section)}\n.*?)(?:^\|.*?)?(?=^##|\Z)", whole, re.MULTILINE | re.DOTALL)
    if found is None:
        changed = f"{whole}\n## {section}\n\n{text.strip()}"
    else:
        changed = f"{whole[: found.start()]}{found[1].rstrip()}\n\n{text.strip()}\n\n{whole[found.end() :]}"
    RESULTS.write_text(changed.rstrip() + "\n")
