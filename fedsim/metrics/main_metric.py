"""Choose a study's main metric, by which it is tuned, ranked and plotted unless the user names another."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from math import nan
from typing import Literal, NamedTuple

from fedsim.metrics.catalog import read_catalog
from fedsim.metrics.client_scores import ON_TRAINING_EXAMPLES, SHARED_TEST_SET
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.metrics.summary_types import Summary
from fedsim.metrics.validity import is_global_model_untrained
from fedsim.task.config import LearningTask, name_score

ON_TRAINING = ", on training examples"
_PER_CLIENT_SCORE = re.compile(r"(client|cluster_client|personal|last_seen)_|group_(?!weight|participation)\w+\.")
_WRITTEN_SCORE = re.compile(r"^task:\n(?:  .*\n)*?  score: (?:test_)?(\w+)$", re.MULTILINE)


class _Run(NamedTuple):
    """What the choice needs of a run. `own_score` is the metric of its personal or clustered models, if any."""

    own_score: str
    has_client_score: bool
    has_test_score: bool


def choose_main_metric(summaries: Iterable[Summary], reported: Collection[str] = ()) -> str | None:
    """Return the task's test score, or the clients' mean score if personal or clustered models are compared.

    The test score is the one that the summaries name. They name none if it is accuracy, or else the first by name.
    The clients' score is chosen only if at least as many runs have it. `reported` holds the runs' metrics, and is
    needed only while none of them has ended. The result is None if they have no score.

    >>> choose_main_metric([{"final": {"test_loss": 0.4, "test_mae": 0.2, "client_mae_mean": 0.1}}])
    'test_mae'
    >>> choose_main_metric([{"score": "test_r2"}], ["test_mae", "test_r2"])
    'test_r2'
    """
    summaries = list(summaries)
    ended = [summary for summary in summaries if _get_section(summary, "final")]
    if not ended:
        ended.append({"final": dict.fromkeys(reported, nan)})
    score = _find_shared_score(summaries, ended)
    runs = [_describe_run(summary) for summary in ended if not _is_plain_gossip(summary)]
    # A run without personal models answers `personal_*` with its `client_*`, so that name suits both.
    own_score = max((run.own_score for run in runs), default="")
    # The clients are scored by any `task.score` but the loss.
    if score == "test_loss" and all(run.has_test_score for run in runs):
        return score
    if own_score and sum(run.has_client_score for run in runs) >= sum(run.has_test_score for run in runs):
        return own_score
    if score is not None:
        return score
    names = {name for summary in ended for name in _get_section(summary, "final")}
    catalog = read_catalog(ended)
    scores = sorted(
        name for name in names - {*MAIN_METRICS} if name.startswith("test_") and catalog.define(name).better
    )
    return next((name for name in ("test_accuracy", *scores, *MAIN_METRICS) if name in names), None)


def choose_test_score(task: LearningTask) -> str:
    """Return the global model's main metric before a run begins. The task's `metrics` must be set."""
    ranked = (f"test_{metric.name}" for metric in task.metrics or () if metric.better is not None)
    return name_score(task) or next(ranked, "test_loss")


def name_summary_score(task: LearningTask | None) -> str | None:
    """Return the `score` of a run's summary, or None if `choose_main_metric` finds it without."""
    if task is None:
        return None
    score = choose_test_score(task)
    unnamed = choose_main_metric((), ["test_loss", *(f"test_{name}" for name in task.metric_names)])
    return None if task.score is None and score == unnamed else score


def get_score(summary: Summary) -> str | None:
    """Return the name of the test metric that a run's summary names as its score, or None."""
    score = summary.get("score") if isinstance(summary, Mapping) else None
    return score if isinstance(score, str) else None


def add_planned_score(summary: Summary, scenario: str) -> Summary:
    """Return a run's summary, or while it has none, the score that the text of its saved scenario names."""
    written = None if summary else _WRITTEN_SCORE.search(scenario)
    return summary if written is None else {"score": f"test_{written[1]}"}


def _find_shared_score(summaries: Iterable[Summary], ended: Iterable[Summary]) -> str | None:
    """Return the score on which the runs agree, unless one of them has not measured it."""
    named = {score for summary in summaries if (score := get_score(summary))}
    if len(named) != 1:
        return None
    (score,) = named
    return score if all(score in _get_section(summary, "final") for summary in ended) else None


def mark_training_score(metric: str, summaries: Iterable[Summary]) -> str:
    """Return a suffix for the title of a metric that one of the runs measured on training examples, or else ""."""
    if metric == "client_updates" or not _PER_CLIENT_SCORE.match(metric):
        return ""
    scored_on = {str(on) for summary in summaries if (on := _get_section(summary, "judged").get("on"))}
    if ON_TRAINING_EXAMPLES not in scored_on:
        return ""
    return ON_TRAINING if len(scored_on) == 1 else ", partly on training examples"


def _is_plain_gossip(summary: Summary) -> bool:
    # Gossip's clients hold models of their own, but aim at a common one.
    is_gossip = not _get_section(summary, "final").keys().isdisjoint(("node_loss_mean", "consensus_distance"))
    return is_gossip and "personal" not in _get_section(summary, "method")


def _describe_run(summary: Summary) -> _Run:
    final = _get_section(summary, "final")
    is_untrained = is_global_model_untrained(summary)
    if is_untrained and _get_section(summary, "judged").get("on") == SHARED_TEST_SET:
        # Views show these scores as the run's test scores.
        return _Run("", has_client_score=False, has_test_score=True)
    personal = _find_mean("personal_", final)
    shared = _find_mean("client_", final)
    clustered = shared if any(name.startswith("cluster_") for name in final) else ""
    return _Run(personal or clustered, has_client_score=bool(personal or shared), has_test_score=not is_untrained)


def _find_mean(prefix: str, names: Iterable[str]) -> str:
    return next((name for name in names if name.startswith(prefix) and name.endswith("_mean")), "")


def _get_section(summary: Summary, key: Literal["final", "judged", "method"]) -> Mapping[str, object]:
    section = summary.get(key) if isinstance(summary, Mapping) else None
    return section if isinstance(section, Mapping) else {}
