"""The limits that a study's runs have stored, with one note for each kind however many runs it concerns."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.methods import add_setting
from fedsim.analysis.results.references import list_federated
from fedsim.metrics.limits import ISOLATION, OFFLINE_CLIENTS, SHORTFALLS, Shortfall, read_limits
from fedsim.metrics.summary_types import Summary

Row = tuple[str, str]
"""A method's name and a setting."""
Summaries = Mapping[Row, list[Summary]]


def list_limits(settings: Mapping[str, Results]) -> Iterator[str]:
    """Yield the notes for results by setting."""
    summaries: Summaries = {
        (results.methods[label].name, setting): [run.row.summary for run in runs.values()]
        for setting, results in settings.items()
        for label, runs in results.drawn.items()
    }
    rows = [(one.methods[label].name, setting) for setting, one in settings.items() for label in list_federated(one)]
    for shortfall in SHORTFALLS:
        if note := _describe_shortfall(shortfall, {row: summaries[row] for row in rows}):
            yield note
    by_kind: dict[str, list[tuple[Row, str]]] = {}
    for row, own in summaries.items():
        for summary in own:
            for kind, text in read_limits(summary).items():
                by_kind.setdefault(kind, []).append((row, text))
    by_kind.pop(OFFLINE_CLIENTS, None)
    # Measured isolation is graver than the advice on a topology that may cause it.
    for kind in sorted(by_kind, key=lambda kind: kind != ISOLATION):
        yield _describe_limit(by_kind[kind], summaries)


def _describe_limit(found: list[tuple[Row, str]], summaries: Summaries) -> str:
    methods = dict.fromkeys(method for (method, _), _ in found)
    num_runs = sum(len(own) for (method, _), own in summaries.items() if method in methods)
    first = found[0][1]
    note = first.replace(": warning:", ":", 1).removesuffix(".")
    if any(text != first for _, text in found):
        note += f" (in {len(found)} of {num_runs} runs; the numbers are those of the first)"
    elif len(found) < num_runs:
        note += f" (in {len(found)} of {num_runs} runs)"
    if any(method not in methods for method, _ in summaries):
        note = f"{', '.join(methods)}: {note}"
    return f"{note}."


def _describe_shortfall(shortfall: Shortfall, summaries: Summaries) -> str:
    counts = {row: shortfall.count(own) for row, own in summaries.items()}
    shares = {row: part / whole for row, (part, whole) in counts.items() if whole}
    if not any(shares.values()):
        return ""
    most = max(shares.values())
    worst = [row for row, share in shares.items() if share == most]
    num_runs = sum(any(shortfall.count([summary])) for summary in summaries[worst[0]])
    part, whole = (f"{round(count / num_runs, 2):,.12g}" for count in counts[worst[0]])
    note = f"{part} of {whole} {shortfall.words}"
    if num_runs > 1:
        note += ", on average"
    if len(worst) == len(shares):
        return f"{note}."
    least = min(shares.values())
    return (
        f"{100 * least:.3g}% to {100 * most:.3g}% of the {shortfall.words}; the most with {_name_first(worst, shares)}."
    )


def _name_first(rows: list[Row], among: Collection[Row]) -> str:
    method, setting = rows[0]
    is_whole_setting = all(row in rows for row in among if row[1] == setting)
    return setting if is_whole_setting else add_setting(method, setting)
