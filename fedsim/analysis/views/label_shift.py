"""The line of a comparison that states its label shift."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean

from fedsim.analysis.results.grouped import Results


def average_label_shifts(results: Results) -> dict[str, float]:
    """Return each method's mean over its seeds, by label. A method with a run that has no shift is left out."""
    means = {}
    for label, runs in results.counted.items():
        values = [run.get_summary_section("label_shift").get("value", "") for run in runs.values()]
        if values and all(isinstance(value, int | float) for value in values):
            means[label] = fmean(values)
    return means


def describe_label_shift(settings: Mapping[str, Results]) -> str:
    """Return the mean of each setting, or "" if no run has a shift. If the methods differ, it names one of them."""
    texts = {}
    owners: dict[str, None] = {}
    for setting, results in settings.items():
        shown = {label: f"{mean:.2f}" for label, mean in average_label_shifts(results).items()}
        if not shown:
            continue
        # Centralized training has no shift.
        first = min(shown, key=lambda label: not float(shown[label]))
        texts[setting] = shown[first]
        if len({*shown.values()}) > 1:
            owners[results.titles[first]] = None
    if not any(map(float, texts.values())):
        return ""
    title = f"Label shift of {', '.join(owners)}" if owners else "Label shift"
    if len(texts) == len(settings) and len({*texts.values()}) == 1:
        return f"{title}, mean over the seeds: {next(iter(texts.values()))}."
    return f"{title}, mean over the seeds: {', '.join(f'{text} ({name})' for name, text in texts.items())}."
