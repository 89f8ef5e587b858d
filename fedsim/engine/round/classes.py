"""Put the final model's scores by class into a run's summary, and warn of scores that lack positive examples."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import nan

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.wording import join_names_for_message
from fedsim.data.class_names import list_classes
from fedsim.data.client_labels import read_client_labels
from fedsim.engine.experiment import Experiment
from fedsim.engine.experiment.positive_class import has_two_classes, list_one_sided_metrics
from fedsim.engine.round.feature import RoundFeature
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.metrics.class_scores import CLASSES, MACRO, POSITIVES, ClassScores
from fedsim.metrics.summary_types import Summary, as_summary
from fedsim.metrics.validity import is_undefined
from fedsim.participation.label_shift import compute_shift
from fedsim.task.metrics.auroc import Auroc
from fedsim.task.metrics.average_precision import AveragePrecision
from fedsim.task.metrics.f1 import F1
from fedsim.task.metrics.f1_binary import F1Binary
from fedsim.task.metrics.f1_macro import F1Macro
from fedsim.task.metrics.precision import Precision
from fedsim.task.metrics.rates import RateMetric
from fedsim.task.metrics.recall import Recall

_NEED_PREDICTIONS = Precision, F1, F1Binary, F1Macro
_MAY_BE_UNDEFINED = RateMetric, AveragePrecision, *_NEED_PREDICTIONS


@dataclass
class ReportClasses(RoundFeature):
    """Writes the summary's sections `classes` and `definitions`."""

    loop: AnyRoundLoop

    def before_evaluation(self, round: int) -> dict[str, float]:
        for kind, text in () if round else _find_missing_positives(self.loop.experiment):
            self.loop.warn(kind, f"task.metrics: warning: {text}")
        return {}

    def after_evaluation(self, round: int, values: dict[str, float]) -> None:
        evaluation = self.loop.experiment.client_evaluation
        # Stored runs leave out a mean of other metrics that no client defines.
        if evaluation is None or not isinstance(evaluation.evaluator.metric, _MAY_BE_UNDEFINED):
            return
        names = [f"client_{evaluation.evaluator.metric.name}_mean"]
        # Such a score can lose its value, and a view would then take an earlier one for the last.
        if isinstance(evaluation.evaluator.metric, _NEED_PREDICTIONS):
            names += [name for name in evaluation.metric_names if name in self.loop.latest_results["final"]]
        values |= {name: nan for name in names if name not in values}

    def finish(self) -> None:
        final = {"final": self.loop.latest_results["final"]}
        task = self.loop.experiment.task
        assert task is not None
        if any(type(one) is Precision for one in task.metrics or ()) and is_undefined(
            "test_precision", as_summary(final)
        ):
            text = "precision is undefined, because the model predicts no positive; a mean over seeds leaves it out"
            self.loop.warn_of_whole_run("no_positive_predictions", f"task.metrics: warning: {text}")

    def summarize(self) -> Summary:
        experiment = self.loop.experiment
        summary: Summary = {}
        if definitions := _define_metrics(experiment):
            summary["definitions"] = definitions
        counts = self.loop.latest_results.get(CLASSES)
        if counts is not None and not experiment.is_global_model_untrained:
            correct, predicted, actual = np.reshape(counts, (3, -1))
            names = list_classes(experiment.data)
            scores = ClassScores(names, correct, predicted, actual, *self._read_shares(len(names)))
            summary[CLASSES] = scores.to_section()
            if has_two_classes(experiment.data):
                summary[CLASSES] = {**summary[CLASSES], "positive": names[1]}
        return summary

    def _read_shares(self, count: int) -> tuple[Vector, Vector]:
        """Return each class's share in the data, and in training."""
        experiment = self.loop.experiment
        plain_weights = self.loop.state.plain_weights
        shift = None
        if plain_weights is not None and (labels := read_client_labels(experiment.data)) is not None:
            shift = compute_shift(labels, experiment.population.weights, plain_weights)
        if shift is None:
            return np.full(count, nan), np.full(count, nan)
        return shift.data, shift.training


def _define_metrics(experiment: Experiment) -> dict[str, str]:
    """Say whether each built-in metric for rare classes scores all of them, or the positive one."""
    task = experiment.task
    assert task is not None
    outputs = experiment.task_choice.outputs
    definitions = {one.name: MACRO for one in task.metrics or () if isinstance(one, RateMetric | AveragePrecision)}
    if any(type(metric) is F1 for metric in task.metrics or ()):
        definitions["f1"] = POSITIVES if outputs.meaning == "labels" else MACRO
    if has_two_classes(experiment.data):
        positive = list_classes(experiment.data)[1]
        definitions |= dict.fromkeys(list_one_sided_metrics(task, outputs), f"{POSITIVES} {positive}")
    return definitions


def _find_missing_positives(experiment: Experiment) -> Iterator[tuple[str, str]]:
    """Yield the kind and the text of each warning about a test set without positive examples."""
    task = experiment.task
    data = experiment.data
    assert task is not None
    assert data.test is not None
    is_binary = has_two_classes(data)
    if experiment.evaluator._class_counts is None or not (is_binary or data.test.y.ndim == 2):
        return
    if is_binary:
        affected = list_one_sided_metrics(task, experiment.task_choice.outputs)
        affected += [one.name for one in task.metrics or () if type(one) is Auroc]
    else:
        affected = [one.name for one in task.metrics or () if type(one) in (*_NEED_PREDICTIONS, Recall)]
    if not affected:
        return
    y = data.test.y[:].reshape(len(data.test.y), -1)
    lacks = (y != IGNORE_INDEX).any(axis=0) & ~(y == 1).any(axis=0)
    if lacks.any():
        names = list_classes(data)[is_binary:]
        missing = join_names_for_message(repr(names[k]) for k in np.flatnonzero(lacks))
        scores = join_names_for_message(affected)
        yield "no_positives", f"the test set has no example of {missing}, for which {scores} is 0 or undefined"
