"""What earlier releases did not record about a study or in a database, as far as their folders tell it."""

from __future__ import annotations

import os
import re
from functools import lru_cache
from pathlib import Path

from fedsim.core.file_formats import KEY
from fedsim.core.releases import FORMATS
from fedsim.core.run_files import METADATA_FILE
from fedsim.run_folder.discovery import PLAN_FILE
from fedsim.system.files import read_json


def read_earlier_last(plan: Path) -> int:
    """Up to release 0.11, only a study's results have `last`. A plan that was sent to a service has no folder."""
    if plan == Path(PLAN_FILE):
        return 1
    results = [*plan.parent.glob("comparison.json"), *plan.parent.glob("settings/*/comparison.json")]
    written = [(path.stat().st_mtime_ns, path) for path in results]
    return _read_last(*max(written)) if written else 1


@lru_cache(maxsize=1_000)
def _read_last(_modified: int, results: Path) -> int:
    last = read_json(results).get("last")
    return last if isinstance(last, int) and last > 1 else 1


def is_named_as_trial(folder: str, name: str, seed: int) -> bool:
    """Recognize a trial whose writer recorded no study: release 0.9 or earlier, or a role without that right.

    A search offsets the seed, and appends its values to the name, which it cuts at 200 characters. Release 0.6 and
    earlier could cut the seed from a long name of a folder.

    >>> is_named_as_trial("/s/tuning/fedavg-client.lr-1-seed100003-0c72ceb5", "toy: fedavg, client.lr=1", 100_003)
    True
    >>> is_named_as_trial("/runs/tuning/fedavg-seed20240101-0c72ceb5", "toy: fedavg", 20_240_101)
    False
    """
    has_values = len(name) == 200 or re.search(r", [^\s,=]+=", name)
    has_seed = re.fullmatch(r"(.*-seed\d+|.{58,60})-[0-9a-f]{8}(-\d+)?", os.path.basename(folder))
    return seed >= 100_000 and bool(has_values and has_seed)


def predates_deletion_log(folder: Path) -> bool:
    """Return whether a run may be of release 0.8 or earlier, whose databases recorded no deletions."""
    number = read_json(folder / METADATA_FILE).get(KEY)
    return not isinstance(number, int) or number < FORMATS["0.9"]
