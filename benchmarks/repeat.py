"""Train one recorded run of each of a card's entries again, and compare it with its record.

    python -m benchmarks.repeat real-fleet [--seed 21] [--only ENTRY_OR_SETTING ...]

The recorded trials choose the rates. On the machine of the record, the parameters and all curves must be equal bit for
bit. On another, the last value of the card's first metric must differ by no more than the recorded seeds do. The exit
code is 1 if a run fails its test.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from fedsim.analysis.cards.records import RunRecord, find_card_records, read_lines, read_records
from fedsim.study.cards.reproduce import find_paper_reproduction_card, reproduce


def repeat(card: str, seed: int | None = None, only: Sequence[str] = ()) -> Iterator[tuple[str, bool]]:
    """Yield a line for each entry and setting, and whether its run repeats. The default seed is the first."""
    path = find_paper_reproduction_card(card)
    shipped = find_card_records(path)
    records = read_records(shipped)
    finals = [record for record in records.values() if record.trial is None]
    seeds = sorted({record.seed for record in finals})
    if not seeds or seed not in (None, *seeds):
        sys.exit(f"{shipped}: has no such run; its seeds are {seeds}")
    seed = seeds[0] if seed is None else seed
    settings, entries = ({record.key[part] for record in finals} for part in (0, 1))
    if unknown := {*only} - settings - entries:
        sys.exit(f"{shipped}: has no runs of {sorted(unknown)}; choose from {sorted((settings | entries) - {''})}")
    # An entry without records would be tuned for hours, with nothing to compare it with.
    selected = {*(settings & {*only} or settings), *(entries & {*only} or entries)}
    with TemporaryDirectory() as folder:
        file = Path(folder, "records.jsonl")
        file.write_bytes(b"\n".join(line for line in read_lines(shipped) if json.loads(line)["trial"] is not None))
        result = reproduce(card, only=[f"seed={seed}", *filter(None, selected)], record=file, out=Path(folder, "runs"))
        again = read_records(file)
    for record in finals:
        if record.seed == seed and {*record.key[:2]} <= selected:
            peers = [other for other in finals if other.key[:2] == record.key[:2]]
            text, is_repeated = _compare(record, again.get(record.key), peers, result.card.shown_columns[0])
            yield f"{', '.join(filter(None, record.key[:2]))}, seed {seed}: {text}", is_repeated


def _compare(old: RunRecord, new: RunRecord | None, peers: Sequence[RunRecord], metric: str) -> tuple[str, bool]:
    if new is None:
        return "THE CARD HAS ANOTHER PROTOCOL OR OTHER DATA", False
    if (old.summary["params_sha256"], old.curves) == (new.summary["params_sha256"], new.curves):
        return "bit for bit", True
    if all(old.summary[key] == new.summary[key] for key in ("machine", "versions")):
        return "DIFFERS ON THE SAME MACHINE", False
    before, after, *others = (record.curves[metric][1][-1] for record in (old, new, *peers))
    spread = max(others) - min(others)
    is_within = abs(after - before) <= spread
    verdict = "within" if is_within else "OUTSIDE"
    return f"{metric} {after:.4f} against {before:.4f}, {verdict} the seeds' range of {spread:.4f}", is_within


def main() -> int:
    """Print each run's outcome, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("card")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", nargs="+", action="extend", default=[], help="entries or settings; default: all")
    arguments = parser.parse_args()
    outcomes = dict(repeat(arguments.card, arguments.seed, arguments.only))
    print(*outcomes, sep="\n")
    return 0 if all(outcomes.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
