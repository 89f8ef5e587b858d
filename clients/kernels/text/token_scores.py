"""Score a language model part by part, so that the logits of a whole batch never exist."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from fedsim.clients.kernels.text.parts import TextParts
from fedsim.task.metric import BatchStatistics, TaskMetric
from fedsim.task.scoring import Scorer

SORTED_TEXTS = 32
"""So many test texts are sorted by length together. More would leave the hosts fewer batches to share."""


@dataclass(frozen=True)
class TokenScorer:
    """Measures the loss and built-in metrics, which are sums over the tokens."""

    text: TextParts
    scorer: Scorer

    def widen_batch(self, size: int) -> int:
        """Return how many texts to score at once. If padding changes the outputs, the batches must stay as they are."""
        return size if self.text.plan.kept_sides else max(size, SORTED_TEXTS)

    def score(
        self, metrics: Sequence[TaskMetric], x: Tensor, y: Tensor
    ) -> tuple[tuple[float, float], list[BatchStatistics]]:
        """Return the summed loss with the targets' total weight, and each metric's statistics."""
        loss = self.scorer.loss
        total = 0.0
        count = 0.0
        measured = []
        for logits, targets in self.text.predict_tokens(x, y):
            known = float(loss.compute_example_weights(targets.T).double().sum())
            total += known * float(loss.compute_batch_mean(logits, targets))
            count += known
            measured.append(self.scorer.measure(metrics, logits, targets))
        return (total, count), [metric.add_all([one[k] for one in measured]) for k, metric in enumerate(metrics)]
