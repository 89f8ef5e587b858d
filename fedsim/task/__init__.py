"""The learning task: the training loss and the evaluation metrics. Each loss and each metric is one file.

Importing this package does not load PyTorch.
"""

from __future__ import annotations

from fedsim.task.config import LearningTask
from fedsim.task.default_loss import choose_default_loss
from fedsim.task.loss import Loss
from fedsim.task.metric import TaskMetric
