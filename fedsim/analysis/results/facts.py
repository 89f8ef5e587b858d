"""What views say about a method besides its score. A new caveat or column is one function in this file.

A *caveat* yields sentences about one method. It is called for each metric that a table or chart shows, and with
`GENERAL` once for a whole comparison. A *column* returns one method's cell in a comparison's answer, or "".
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from hashlib import sha256
from itertools import product
from math import inf, isfinite

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand
from fedsim.analysis.results.differences import describe_differences
from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.grouped import Results, find_ends
from fedsim.analysis.results.limits import list_limits
from fedsim.analysis.results.methods import COLLAPSED, Method, Preparation
from fedsim.analysis.results.paired_statistics import compute_t_confidence_interval
from fedsim.analysis.results.references import find_reference
from fedsim.analysis.results.run_set import METHOD, RecordedRun
from fedsim.analysis.results.update_error import ERROR_RATIO, describe_update_error
from fedsim.analysis.results.x_axis import TIME_AXIS, locate_rounds
from fedsim.analysis.tuning import ALL_DIVERGED, NOT_LEARNED
from fedsim.graphs.graph import MAX_ISOLATED_FRACTION
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.class_scores import list_never_predicted, name_classes
from fedsim.metrics.collapse import Ends, describe_collapsed_seeds
from fedsim.metrics.doubts import WARM_START, get_probed_rule, get_subject, is_held_out_score
from fedsim.metrics.forecast_summary import FORECAST, describe_naive_forecast
from fedsim.metrics.limits import ISOLATION, SHORTFALLS, read_limits
from fedsim.metrics.measured.gossip import ISOLATED_FRACTION, OBJECTIVE_TV
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.missing_tenths import describe_tenth
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.metrics.sampling_summary import get_section
from fedsim.metrics.validity import UNDEFINED
from fedsim.privacy.description import describe_units_of_epsilon

GENERAL = ""
NOT_TUNED = "Not tuned. For a fair comparison, add `tune: auto` to the scenario."
MARGIN = "Tuning margin: what more tuning could gain. A method is beaten only if it trails by more."
UNKNOWN = "unknown"
ZERO_GAP = (
    "a gap of 0 means that the last `spectral_window` rounds did not connect all clients, for example because one was "
    "absent throughout; the others may still mix, as isolated_fraction and consensus_distance show"
)
ROUNDING_ERROR = 1e-12

Caveat = Callable[[Results, str, str], Iterator[str]]
Settings = Mapping[str, Results]
"""The results of a study by the name of their setting, which is empty without `across`."""


def _variance_estimate(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric != SAMPLING_VARIANCE:
        return
    for run in results.drawn[label].values():
        section = run.get_summary_section(metric)
        if "missing" in section:
            yield f"sampling variance not measured: {section['missing']}"
        elif run.row.run in results.runs.probed:
            yield "the variance is the probe's, over the probed rounds, because the free estimate does not hold here"
        elif reason := results.runs.find_doubts(metric).get(run.row.run):
            yield f"the variance is unreliable and not ranked: {reason}"
        elif not run.row.summary and results.read_curve(run, metric):
            yield "the variance is provisional, and may be marked as unreliable when the run ends"
        elif (assumed := str(section.get("assumes"))).startswith("treats"):
            yield f"the estimate of the variance {assumed}"
        elif "noise" in assumed:
            yield f"the estimate of the variance assumes {assumed}"


def _unequal_rates(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric != GENERAL and results.runs.is_variance_at_unequal_rates(metric):
        yield "the variance is not ranked, because it grows with the learning rates, and the methods' rates differ"


def _marked_probe(results: Results, label: str, metric: str) -> Iterator[str]:
    for run in results.drawn[label].values():
        if get_probed_rule(metric) and (reason := results.runs.find_doubts(metric).get(run.row.run)):
            yield f"the probe's bias and variance are unreliable and not ranked: {reason}"


def _missing_probe(results: Results, label: str, metric: str) -> Iterator[str]:
    if not metric.startswith("probe_"):
        return
    for run in results.drawn[label].values():
        if run.row.scenario and "probe.every" not in run.settings:
            yield "ran without the probe"


def _empty_model(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric != SAMPLING_VARIANCE:
        return
    for summary in results.summaries[label]:
        if "mean" in get_section(summary) and summary.get("params_sha256") == sha256(b"").hexdigest():
            yield "the variance is 0 only because the clients share no parameters"


def read_ends(results: Results, label: str, metric: str) -> dict[int, Ends]:
    """Return a method's values by seed."""
    how = results.runs.define(metric).over_rounds
    is_higher = results.runs.catalog.higher_is_better(metric)
    curves = results.read_curves(metric, label)
    return {seed: find_ends(curve, how, results.last, is_higher=is_higher) for seed, curve in curves.items()}


def _collapsed_seeds(results: Results, label: str, metric: str) -> Iterator[str]:
    # The consensus distance does not measure learning: from a common initial model, training only raises it.
    is_score = re.fullmatch("test_.*|personal_.*_mean", metric) and results.runs.catalog.define(metric).better
    if not (is_score or metric in {*MAIN_METRICS} - {"consensus_distance"}):
        return
    ends = read_ends(results, label, metric)
    if text := describe_collapsed_seeds(metric, ends, results.runs.catalog, in_percent=results.shows_percent(metric)):
        yield f"{results.get_title(metric)} {text}"


def _never_predicted(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric != GENERAL:
        return
    by_seed = [list_never_predicted(run.row.summary) for run in results.counted[label].values()]
    seeds = Counter(name for names in by_seed for name in names)
    # Classes that every seed misses are the graver fact.
    if always := [name for name, count in seeds.items() if count == len(by_seed)]:
        yield f"the final model never predicts {name_classes(always, 3)}"
    elif seeds:
        names = name_classes([name for name, _ in seeds.most_common()], 3)
        yield f"on some seeds, the final model never predicts {names}"


def _own_models(results: Results, label: str, metric: str) -> Iterator[str]:
    # A view with `any_data` has its own mark for this.
    if metric == GENERAL or results.any_data:
        return
    for run in results.drawn[label].values():
        if (data := run.describe_stand_in(metric)) and results.read_curve(run, metric):
            yield f"test scores are means over the clients' own models, evaluated on {data}"


def _unevaluated_clients(results: Results, label: str, metric: str) -> Iterator[str]:
    if not re.fullmatch("personal_.*_mean", metric):
        return
    for run in results.counted[label].values():
        if not run.client_evaluation and not results.read_curve(run, metric):
            yield "no client was evaluated; for a personal score, set `evaluate.clients: all` in the scenario"


def _tenths(results: Results, label: str, metric: str) -> Iterator[str]:
    for run in results.drawn[label].values():
        final = run.get_summary_section("final")
        if text := describe_tenth(metric, run.client_evaluation, final, run.row.num_clients):
            yield text


def _naive_forecast(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric != GENERAL:
        return
    for run in results.drawn[label].values():
        if text := describe_naive_forecast(run.get_summary_section(FORECAST)):
            yield text


def _unreliable_scores(results: Results, label: str, metric: str) -> Iterator[str]:
    if get_subject(metric) or get_probed_rule(metric):
        return
    for run in results.drawn[label].values():
        if reason := results.runs.find_doubts(metric).get(run.row.run):
            yield f"the scores are unreliable: {reason}"
        elif is_held_out_score(metric) and run.get_summary_section(WARM_START).get("unchecked"):
            yield "it could not be checked whether the weights in `model.init` have seen the test examples"


def _unequal_conditions(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric != GENERAL:
        return
    for run in results.groups[label]:
        if run.entry and run.entry.conditions:
            yield f"not compared under equal conditions ({run.entry.conditions})"


def _read_privacy(results: Results, label: str) -> dict[str, str] | None:
    """Return a method's section `privacy`, or None if no run has recorded its settings."""
    for run in results.groups[label]:
        if run.row.scenario:
            return {key: value for key, value in sorted(run.signature) if key.startswith("privacy.")}
    return None


def _unequal_privacy(results: Results, label: str, metric: str) -> Iterator[str]:
    own = _read_privacy(results, label) if metric == GENERAL else None
    if own is None:
        return
    private = {name: keys for other, name in results.titles.items() if (keys := _read_privacy(results, other))}
    if private and not own:
        yield f"trained without the differential privacy of {', '.join(private)}, so differences include its cost"
    elif unequal := [key for key in own if any(keys.get(key) != own[key] for keys in private.values())]:
        shown = ["privacy.kind"] if "privacy.kind" in unequal else unequal
        yield f"trained with {', '.join(f'{key}={own[key]}' for key in shown)}"


def _held_out_alone(results: Results, label: str, metric: str) -> Iterator[str]:
    if any(run.lacks_own_models(metric) for run in results.groups[label]):
        yield "held-out clients never train, so they have no model of their own to score"


def _same_days(results: Results, label: str, metric: str) -> Iterator[str]:
    runs = results.drawn[label].values()
    if metric != GENERAL or len(runs) < 2:
        return
    settings = next(iter(runs)).settings
    traces = (key.removesuffix("kind") for key, value in settings.items() if key.endswith(".kind") and value == "trace")
    if any(settings.get(f"{trace}offset_s") != "random" for trace in traces):
        yield (
            "all seeds replay the same days of the trace, so the intervals leave out how much other days differ; "
            "`offset_s: random` varies them"
        )
    elif all(run.get_summary_section("trace").get("is_covered") for run in runs):
        yield "each run covers the whole period of the log, so the intervals hold only for that period"


def _own_pace(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric != GENERAL or len(results.groups) < 2:
        return
    for run in results.drawn[label].values():
        if run.get_summary_section(TIME_AXIS).get("pace") == "ready":
            yield "methods keep their own pace (`pace: ready`) and may meet different clients"


def _simulated_time(results: Results, label: str, metric: str) -> Iterator[str]:
    for run in results.drawn[label].values():
        if metric == TIME_AXIS and (reason := results.runs.find_doubts(metric).get(run.row.run)):
            yield f"the simulated time is unreliable: {reason}"


def _limits_of_tuning(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric == GENERAL and (preparation := results.methods[label].preparation):
        yield from (text.removesuffix(".") for text in preparation.caveats)


def _list_gossip_runs(results: Results, label: str) -> list[RecordedRun]:
    return [run for run in results.drawn[label].values() if run.row.strategy == "gossip"]


def _starts_apart(results: Results, label: str) -> bool:
    runs = _list_gossip_runs(results, label)
    if runs and (curve := results.read_curve(runs[0], "consensus_distance")) and curve[0][0] == 0:
        return bool(curve[1][0] > ROUNDING_ERROR)
    return any(run.settings.get("strategy.initialisation") == "independent" for run in runs)


def _gossip_start(results: Results, label: str, metric: str) -> Iterator[str]:
    if (
        metric == GENERAL
        and _starts_apart(results, label)
        and not all(_starts_apart(results, other) for other in results.groups)
    ):
        yield "each client has its own initial model; `initialisation: common` gives it that of the other methods"


def _gossip_mean_model(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric.startswith("test_") and _list_gossip_runs(results, label):
        own = "node_accuracy_mean" if results.runs.has_metric("test_accuracy") else "node_loss_mean"
        yield f"test scores are those of the mean model, which no client holds; {own} scores their own models"


def _average_model(results: Results, label: str, metric: str) -> Iterator[str]:
    if metric != GENERAL and not metric.startswith("test_"):
        return
    if not _list_gossip_runs(results, label):
        for window in _list_average_rounds(results, label):
            yield f"scores are those of the server's average model (average_rounds: {window}), except latest_*"
    elif any(_list_average_rounds(results, other) for other in results.groups):
        yield "`server.average_rounds` does not apply: gossip keeps its own mean, over the clients and not the rounds"


def _list_average_rounds(results: Results, label: str) -> list[str]:
    return [window for run in results.drawn[label].values() if (window := run.get_value("server.average_rounds"))]


def _gossip_isolation(results: Results, label: str, metric: str) -> Iterator[str]:
    # Only the runs of earlier releases lack this limit.
    if any(ISOLATION in read_limits(summary) for summary in results.summaries[label]):
        return
    means = []
    if metric == GENERAL:
        for run in _list_gossip_runs(results, label):
            is_synchronous = not any(key.startswith("strategy.asynchronous.") for key in run.settings)
            if is_synchronous and (curve := results.read_curve(run, ISOLATED_FRACTION)):
                means.append(curve[1].mean())
    if means and (mean := np.mean(means)) > MAX_ISOLATED_FRACTION:
        yield f"{mean:.0%} of a round's training clients received no model (isolated_fraction), so models hardly mix"


def _bias_of_weights(results: Results, label: str, metric: str) -> Iterator[str]:
    if get_subject(metric) != OBJECTIVE_TV:
        return
    for run in results.drawn[label].values():
        if reason := run.get_summary_section(OBJECTIVE_TV).get("missing"):
            yield f"bias of the weights not measured: {reason}"
        elif reason := results.runs.find_doubts(metric).get(run.row.run):
            yield f"the bias of the weights is unreliable: {reason}"


def explain_zero_gap(metric: str, curves: Mapping[str, ConfidenceBand]) -> tuple[str, ...]:
    """Return the note on a spectral gap of 0 for a chart that shows no caveats of single methods."""
    has_zero = metric == "spectral_gap" and any((curve.mean < ROUNDING_ERROR).any() for curve in curves.values())
    return (ZERO_GAP,) if has_zero else ()


def _zero_spectral_gap(results: Results, label: str, metric: str) -> Iterator[str]:
    curves = results.read_curves(metric, label, drawn=True) if metric == "spectral_gap" else {}
    if any((values < ROUNDING_ERROR).any() for _, values in curves.values()):
        yield ZERO_GAP


CAVEATS = (
    _unreliable_scores,
    _naive_forecast,
    _unequal_privacy,
    _unequal_conditions,
    _same_days,
    _own_pace,
    _simulated_time,
    _collapsed_seeds,
    _own_models,
    _unevaluated_clients,
    _held_out_alone,
    _tenths,
    _gossip_mean_model,
    _average_model,
    _gossip_isolation,
    _bias_of_weights,
    _zero_spectral_gap,
    _variance_estimate,
    _unequal_rates,
    _marked_probe,
    _missing_probe,
    _empty_model,
    _limits_of_tuning,
    _never_predicted,
    _gossip_start,
)
_DESCRIPTIONS = (_gossip_mean_model, _average_model)
"""The caveats that say how a method works, and cast no doubt on a verdict."""


def format_mean(results: Results, label: str, metric: str) -> str:
    """Return a method's mean of a metric over its seeds, or "" if it has none."""
    mean = compute_t_confidence_interval([*results.read_values(metric, label).values()]).mean
    return choose_digits(mean, results.runs.catalog.define(metric)).format(mean) if isfinite(mean) else ""


def _variance(results: Results, label: str) -> str:
    if find_reference(results, label):
        return ""
    mean = compute_t_confidence_interval([*results.read_late_variances(label).values()]).mean
    return choose_digits(mean).format(mean) if isfinite(mean) else ""


def describe_variance(results: Results) -> str:
    """Return the note on the column `variance`."""
    first, last = results.second_half
    return f"Variance: {results.get_title(SAMPLING_VARIANCE)}, mean over the second half (rounds {first} to {last})."


def _update_error(results: Results, label: str) -> str:
    return format_mean(results, label, ERROR_RATIO) if results.runs.list_update_error() else ""


def _megabytes(results: Results, label: str) -> str:
    mean = locate_rounds(results.runs, results.counted[label].values(), ["bytes"], np.array([inf]))[0] / 1e6
    return choose_digits(mean).format(mean) if isfinite(mean) else ""


def describe_margin(
    method: Method, catalog: MetricCatalog, metrics: Collection[str] = (), in_percent: Collection[str] = ()
) -> str:
    """Return a method's tuning margin, with its metric unless that is the only one shown, or else why it has none."""
    if (margin := method.margin) is not None:
        text = choose_digits(margin.value, catalog.define(margin.metric)).format(margin.value)
        if margin.metric in in_percent:
            text = f"{100 * margin.value:.1f} points"
        return text if {*metrics} <= {margin.metric} else f"{text} ({catalog.get_title(margin.metric)})"
    preparation = method.preparation or Preparation()
    if not preparation.trials or preparation.verdict in (ALL_DIVERGED, COLLAPSED, NOT_LEARNED, UNDEFINED):
        return preparation.verdict
    return UNKNOWN


ANSWER_COLUMNS: dict[str, Callable[[Results, str], str]] = {
    "attack success": partial(format_mean, metric="attack_success_rate"),
    "epsilon": partial(format_mean, metric="dp_epsilon"),
    "variance": _variance,
    "update error": _update_error,
    "MB sent": _megabytes,
}
"""By heading. A column without any cell is left out."""


def rank_notes(settings: Settings, metric: str) -> tuple[list[str], list[str]]:
    """Return the notes that could change the conclusion about a metric, the gravest first, and then the others."""
    doubts = (caveat for caveat in CAVEATS if caveat not in (*_DESCRIPTIONS, _never_predicted))
    major = [note for caveat in doubts for note in _word_caveats(settings, [caveat], [metric, GENERAL])]
    # All methods meet the same absences, so their counts come late.
    major += sorted(_describe_study(settings), key=lambda note: any(kind.words in note for kind in SHORTFALLS))
    major += _summarize_never_predicted(settings)
    minor = _word_caveats(settings, _DESCRIPTIONS, [metric, GENERAL])
    return major, minor


def _summarize_never_predicted(settings: Settings) -> list[str]:
    """Return at most one note. It leaves the classes to the report if they differ between methods or settings."""
    rows = [(results, label) for results in settings.values() for label in results.methods]
    texts = [text for results, label in rows for text in _never_predicted(results, label, GENERAL)]
    if len(texts) <= 1 or (len({*texts}) == 1 and len(settings) == 1):
        return _word_caveats(settings, [_never_predicted], [GENERAL])
    return ["Several final models never predict some classes; the report names them."]


def list_caveats(settings: Settings, *metrics: str) -> tuple[str, ...]:
    """Return each caveat once, after the methods and settings that it concerns unless these are all."""
    notes = _word_caveats(settings, CAVEATS, metrics)
    if ERROR_RATIO in metrics:
        groups = (results.read_curves(ERROR_RATIO, label) for results in settings.values() for label in results.groups)
        if probed := [len(rounds) for curves in groups for rounds, _ in curves.values()]:
            notes.insert(0, f"Update error: {describe_update_error(probed)}.")
    if GENERAL in metrics:
        notes += _describe_study(settings)
    return tuple(notes)


def _word_caveats(settings: Settings, caveats: Iterable[Caveat], metrics: Iterable[str]) -> list[str]:
    places: dict[str, dict[str, dict[str, None]]] = {}
    for caveat, metric, (setting, results) in product(caveats, metrics, settings.items()):
        for label, method in results.methods.items():
            for text in caveat(results, label, metric):
                places.setdefault(text, {}).setdefault(method.name, {})[setting] = None
    counts = Counter(method.name for results in settings.values() for method in results.methods.values())
    by_subject: dict[str, list[str]] = {}
    for text, methods in places.items():
        names = [name if len(own) == counts[name] else f"{name} in {'; '.join(own)}" for name, own in methods.items()]
        by_subject.setdefault("" if counts.keys() == {*names} else ", ".join(names), []).append(text)
    notes = [_as_sentence(text) for text in by_subject.pop("", ())]
    for who, (first, *more) in by_subject.items():
        notes.append(" ".join([f"{who}: {first}.", *map(_as_sentence, more)]))
    return notes


def _as_sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def list_chart_caveats(settings: Settings, metric: str) -> tuple[str, ...]:
    """Return a metric's caveats as the clauses of a figure's caption."""
    notes = list(list_caveats(settings, metric))
    for results in settings.values():
        notes += (
            f"{results.titles[label]}: {note}"
            for label in results.groups
            for note in _unequal_privacy(results, label, GENERAL)
        )
        notes += describe_differences([METHOD], {(label,): runs for label, runs in results.groups.items() if runs})
    return tuple(note.removesuffix(".") for note in dict.fromkeys(notes))


def _describe_study(settings: Settings) -> Iterator[str]:
    yield from list_limits(settings)
    runs = (run for results in settings.values() for group in results.groups.values() for run in group)
    yield from describe_units_of_epsilon(run.get_summary_section("privacy") for run in runs)
    prepared = [
        (m.name, m.preparation) for results in settings.values() for m in results.methods.values() if m.preparation
    ]
    is_tuned = any(preparation.trials for _, preparation in prepared)
    entries = (run.entry for results in settings.values() for run in results.runs.runs if run.entry)
    if card := next((entry.tuned_in for entry in entries if entry.tuned_in), None):
        yield f"The card's own methods keep the settings that tuning chose in {card}."
    # A method without rivals needs no advice on fairness.
    elif not is_tuned and len(dict(prepared)) > 1:
        yield NOT_TUNED
    if told := dict.fromkeys(name for name, preparation in prepared if preparation.knows_probabilities):
        yield f"These methods were given the true probabilities of participation: {', '.join(told)}."
