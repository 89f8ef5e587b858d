"""What federation gains: where each method lies between the references `local` and `centralized`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import isfinite

from fedsim.analysis.results.decisions import Paired
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.run_set import RecordedRun
from fedsim.metrics.client_scores import SHARED_TEST_SET


def find_reference(results: Results, label: str) -> str | None:
    """Return `centralized` or `local` if a method is that reference."""
    return next((run.reference for run in results.groups[label]), None)


def list_federated(results: Results) -> list[str]:
    """Return the labels of the methods that take time and traffic: all but the references, unless none is left."""
    return [label for label in results.groups if not find_reference(results, label)] or [*results.groups]


def find_worst_tenth(results: Results) -> str | None:
    """Return the metric of the clients' worst tenth, if a reference is scored on each client's own rows."""
    for label in results.groups:
        for run in results.counted[label].values() if find_reference(results, label) else ():
            if run.client_evaluation.get("on", SHARED_TEST_SET) != SHARED_TEST_SET:
                return f"personal_{run.client_evaluation.get('metric')}_worst_decile"
    return None


def describe_gaps(settings: Mapping[str, Results], metric: str) -> Iterator[str]:
    """Yield a sentence for each setting with both references, and one on which clients are scored."""
    samples: dict[str, None] = {}
    for setting, results in settings.items():
        references = {label: kind for label in results.groups if (kind := find_reference(results, label))}
        if text := _describe_gap(results, references, metric):
            yield f"{setting}: {text}" if setting else text
        runs = (run for label in references for run in results.counted[label].values())
        samples |= dict.fromkeys(filter(None, map(_describe_sample, runs)))
    yield from [*samples][:1]


def _describe_sample(run: RecordedRun) -> str:
    judged = run.client_evaluation
    is_sample = run.get_value("evaluate.clients") != "all" and judged.get("clients") != judged.get("of")
    sample = f"a random {judged.get('clients')} of {judged.get('of')} clients"
    if judged.get("on", SHARED_TEST_SET) == SHARED_TEST_SET:
        return f"The clients' scores are those of {sample}." if is_sample else ""
    return f"Personal scores are over {sample if is_sample else 'the clients'}, each on its own examples."


def _describe_gap(results: Results, references: Mapping[str, str], metric: str) -> str:
    if sorted(references.values()) != ["centralized", "local"] or not metric.startswith(("test_", "personal_")):
        return ""
    central, alone = sorted(references, key=references.__getitem__)
    judged = next((run.client_evaluation for run in results.counted[alone].values()), {})
    # On the clients' own rows, `local` has no score that compares with one on the whole test set.
    if metric.startswith("test_") and judged.get("on") != SHARED_TEST_SET:
        own = f"personal_{judged.get('metric')}_mean"
        text = _describe_gap(results, references, own)
        return text and f"By {results.get_title(own)}: {text}"
    declaration = results.runs.define(metric)
    paired = results.compare(metric)
    means = {label: one.mean for label, one in paired.intervals.items() if _is_comparable(results, paired, label)}
    if paired.obstacles or declaration.better is None or not means.keys() >= {central, alone}:
        return ""
    names = {label: method.name for label, method in results.methods.items()}
    ends = [f"{names[one]} ({results.format_value(means[one], metric)})" for one in (alone, central)]
    gap = means[central] - means[alone]
    difference = paired.judge(central, alone).interval
    # A share of a gap that may be noise could have any size.
    is_noise = difference.count > 1 and not difference.sign_if_significant
    if is_noise or not gap or (gap > 0) != (declaration.better == "higher"):
        return f"{ends[1]} is not clearly better than {ends[0]}, so these seeds show no gap for federation to close."
    shares = [
        (names[label], round(100 * (mean - means[alone]) / gap))
        for label, mean in means.items()
        if label not in references
    ]
    if not shares:
        return ""
    (name, share), *others = shares
    clauses = [f"{name} closes {share}%", *(f"{name} {share}%" for name, share in others)]
    return f"Of the gap between {ends[0]} and {ends[1]}, {', '.join(clauses)}."


def _is_comparable(results: Results, paired: Paired, label: str) -> bool:
    conditions = [
        results.methods[label].conditions,
        *(run.entry.conditions for run in results.groups[label] if run.entry),
    ]
    return isfinite(paired.intervals[label].mean) and not any("different data" in text for text in conditions)
