"""What views say about a method besides its score. A new caveat or column is one function in this file.

A *caveat* yields sentences about one method. It is called for each metric that a table or chart shows, and with
`GENERAL` once for a whole comparison. A *column* returns one method's cell in a comparison's answer, or "".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import product
from math import inf, isfinite

import numpy as np

from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.methods import Preparation
from fedsim.analysis.results.paired_statistics import compute_t_confidence_interval
from fedsim.analysis.results.x_axis import measure_spending
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.sampling_summary import get_section
from fedsim.privacy.description import describe_units_of_epsilon

GENERAL = ""
NOT_TUNED = "Not tuned. For a fair comparison, add `tune: {budget: 24}` to the scenario."
ROUNDING_ERROR = 1e-12

Settings = Mapping[str, Results]
"""The results of a study by the name of their setting, which is empty without `across`."""


def _variance_estimate(results: Results, label: str, metric: str) -> Iterator[str]:
    for section in map(get_section, results.summaries[label]) if metric == SAMPLING_VARIANCE else ():
        if "missing" in section:
            yield f"sampling variance not measured: {section['missing']}"
        elif any(word in str(section.get("assumes")) for word in ("treats", "noise")):
            yield f"the estimate of the variance {section['assumes']}"


CAVEATS = (_variance_estimate,)


def _format_mean(results: Results, label: str, metric: str) -> str:
    mean = compute_t_confidence_interval([*results.read_values(metric, label).values()]).mean
    return choose_digits(mean, metric).format(mean) if isfinite(mean) else ""


def _variance(results: Results, label: str) -> str:
    return _format_mean(results, label, SAMPLING_VARIANCE) if results.describe_averaging(SAMPLING_VARIANCE) else ""


def _megabytes(results: Results, label: str) -> str:
    spent = (measure_spending(results.runs, run, ["bytes"], np.array([inf])) for run in results.counted[label].values())
    mean = compute_t_confidence_interval([total[0] / 1e6 for total in spent if total is not None]).mean
    return choose_digits(mean).format(mean) if isfinite(mean) else ""


def _verdict(results: Results, label: str) -> str:
    return (results.methods[label].preparation or Preparation()).verdict.partition(",")[0]


ANSWER_COLUMNS: dict[str, Callable[[Results, str], str]] = {
    "attack success": partial(_format_mean, metric="attack_success_rate"),
    "epsilon": partial(_format_mean, metric="dp_epsilon"),
    "variance": _variance,
    "MB sent": _megabytes,
    "tuning": _verdict,
}
"""By heading. A column without any cell is left out."""


def list_caveats(settings: Settings, *metrics: str) -> tuple[str, ...]:
    """Return each caveat once, after the methods and settings that it concerns unless these are all."""
    places: dict[str, dict[str, dict[str, None]]] = {}
    for caveat, metric, (setting, results) in product(CAVEATS, metrics, settings.items()):
        for label, method in results.methods.items():
            for text in caveat(results, label, metric):
                places.setdefault(text, {}).setdefault(method.name, {})[setting] = None
    counts = Counter(method.name for results in settings.values() for method in results.methods.values())
    notes = []
    for text, methods in places.items():
        names = [name if len(own) == counts[name] else f"{name} in {'; '.join(own)}" for name, own in methods.items()]
        notes.append(f"{text[0].upper()}{text[1:]}." if counts.keys() == {*names} else f"{', '.join(names)}: {text}.")
    return (*notes, *(_describe_study(settings) if GENERAL in metrics else ()))


def _describe_study(settings: Settings) -> Iterator[str]:
    runs = (run for results in settings.values() for group in results.groups.values() for run in group)
    yield from describe_units_of_epsilon(run.get_summary_section("privacy") for run in runs)
    prepared = [
        (m.name, m.preparation) for results in settings.values() for m in results.methods.values() if m.preparation
    ]
    is_tuned = any(preparation.trials for _, preparation in prepared)
    # A method without rivals needs no advice on fairness.
    if not is_tuned and len(dict(prepared)) > 1:
        yield NOT_TUNED
    if told := dict.fromkeys(name for name, preparation in prepared if preparation.knows_probabilities):
        yield f"Told the true probabilities of participation: {', '.join(told)}."
    elif is_tuned:
        yield "No method was told the true probabilities of participation."
