"""Take the tuning margin from a method whose tuned settings collapse or diverge on a compared seed.

The choice stays as it is, because choosing by test scores would flatter the method.
"""

from __future__ import annotations

from dataclasses import replace

from fedsim.analysis.comparison import Comparison
from fedsim.analysis.results.facts import read_ends
from fedsim.analysis.results.methods import COLLAPSED
from fedsim.analysis.tuning import ALL_DIVERGED, NOT_LEARNED
from fedsim.metrics.collapse import find_collapsed_seeds


def mark_collapsed_choices(comparison: Comparison) -> Comparison:
    """Return the comparison, in which each such method has the verdict `COLLAPSED` and no margin."""
    tuning = comparison.tuning
    if tuning is None:
        return comparison
    results = comparison._results
    collapsed = {entry.label for entry in comparison.entries if entry.outcome.status == "diverged"}
    for label in tuning.best_settings_by_method:
        metric = tuning.of_method(label).metric
        if find_collapsed_seeds(metric, read_ends(results, label, metric), results.runs.catalog):
            collapsed.add(label)
    tuned = (label for label in tuning.best_settings_by_method if label in collapsed)
    marked = [label for label in tuned if tuning.get_verdict(label) not in (ALL_DIVERGED, NOT_LEARNED)]
    verdicts = {**tuning.verdicts, **dict.fromkeys(marked, COLLAPSED)}
    margins = {**tuning.margins, **dict.fromkeys(marked)}
    return replace(comparison, tuning=replace(tuning, verdicts=verdicts, margins=margins))
