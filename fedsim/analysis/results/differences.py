"""Name the settings in which the cells of a table differ, where its headings do not show them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence

from fedsim.analysis.results.run_set import (
    METHOD,
    NO_VALUE,
    Coordinates,
    RecordedRun,
    list_axes,
    list_differing_keys,
    shorten_key,
)
from fedsim.core.addresses import hide_option

MAX_KEYS = 8
MAX_VALUES = 4
MAX_LENGTH = 40
_FIRST_SECTIONS = ("privacy", "data", "model", "rounds", "validation")
"""Those in which a difference is the most likely to decide a result."""


def describe_differences(keys: Sequence[str], cells: Mapping[Coordinates, Sequence[RecordedRun]]) -> list[str]:
    """Return a note, unless the headings `keys`, the methods' names and their tuning show all differences."""
    started = {place: runs[0] for place, runs in cells.items() if runs[0].row.scenario}
    # A study's setting may stand for any number of keys, so only the methods within one are compared.
    axes = [axis for axis in list_axes(started.values()) if axis in keys]
    by_setting: dict[tuple[str | None, ...], list[RecordedRun]] = {}
    for run in started.values():
        # A reference drops every section that belongs to a federation. The caveats say what matters of that.
        if run.reference is None:
            by_setting.setdefault(tuple(map(run.get_value, axes)), []).append(run)
    values: dict[str, dict[str, None]] = {}
    for runs in by_setting.values():
        for key in list_differing_keys(runs):
            if not _is_under(key, [*keys, "run_name"], but=METHOD) and not _is_told_by_method(key, runs):
                values.setdefault(key, {}).update(dict.fromkeys(_format_value(run, key) for run in runs))
    if not values:
        return []
    ordered = sorted(values, key=lambda key: [not _is_under(key, [section]) for section in _FIRST_SECTIONS])
    named = [f"{key} ({_join_values([*values[key]])})" for key in ordered[:MAX_KEYS]]
    return [f"The runs also differ in {', '.join([*named, *ordered[MAX_KEYS:]])}."]


def _is_under(key: str, sections: Iterable[str], but: str = "") -> bool:
    return any(f"{key}.".startswith(f"{section}.") for section in sections if section != but)


def _is_told_by_method(key: str, runs: Sequence[RecordedRun]) -> bool:
    """Return whether a key has one value in each method, and the name or the tuning of a method accounts for it."""
    by_method: dict[str, set[str | None]] = {}
    for run in runs:
        by_method.setdefault(run.name_method(), set()).add(dict(run.signature).get(key))
    if any(len(values) > 1 for values in by_method.values()):
        return False
    return any(_is_under(key, _list_method_keys(run)) or f"{shorten_key(key)} = " in run.name_method() for run in runs)


def _list_method_keys(run: RecordedRun) -> list[str]:
    keys = [METHOD, *run.method_parts]
    if run.entry and run.entry.preparation:
        for trial in run.entry.preparation.trials[:1]:
            keys += re.findall(r"([\w.]+)=", str(trial.get("values")))
    return keys


def _format_value(run: RecordedRun, key: str) -> str:
    text = str(hide_option(key, run.get_value(key) or NO_VALUE))
    return text if len(text) <= MAX_LENGTH else f"…{text[1 - MAX_LENGTH :]}"


def _join_values(values: Sequence[str]) -> str:
    return " or ".join(values) if len(values) <= MAX_VALUES else f"{len(values)} values"
