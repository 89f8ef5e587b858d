"""Check before training that the model, the loss and the methods agree on what the outputs stand for."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from fedsim.core import ClientHooks, ScenarioError, TargetSpec
from fedsim.core.needs import NEEDS, collect_needs
from fedsim.core.outputs import Outputs
from fedsim.core.strategy_traits import read_traits
from fedsim.engine.experiment.task_choice import TaskChoice
from fedsim.models.modules import random_generators
from fedsim.scenario import Scenario
from fedsim.scenario.client_hooks import list_all_hooks
from fedsim.task import LearningTask
from fedsim.task.last_layer import adds_up_to_one
from fedsim.task.least_loss import is_least_elsewhere
from fedsim.task.outputs import find_declared_scale
from fedsim.task.pytorch_losses import find_pytorch_loss
from fedsim.task.scale_check import explain_contradiction
from fedsim.task.scoring import is_built_in


def check_outputs(choice: TaskChoice) -> None:
    """Raise ScenarioError if training would fail on the outputs, or a method would have no effect."""
    loss = choice.loss
    outputs = choice.outputs
    scenario = choice.scenario
    if outputs.scale == "probabilities" and (text := _explain_contradiction(choice)) and _rejects_outputs(choice):
        raise ScenarioError(f"task.loss: {text}")
    # Which loss a run uses can depend on the data.
    if read_traits(scenario.strategy).needs_fisher and not loss.supports_fisher_information:
        name = read_traits(scenario.strategy).name
        text = f"{name} needs Fisher information, which the loss {loss.kind} does not define"
        raise ScenarioError(f"task.loss: {text}; use another strategy")
    targets = TargetSpec.from_data(choice.data)
    for key, name, method in _list_logit_readers(scenario):
        if outputs.meaning == "labels" and not targets.shape:
            text = f"{name} needs {NEEDS['class_logits']}, but the model has one output for two classes"
            raise ScenarioError(f"{key}: {text}; give it two outputs, and a loss such as cross_entropy")
        if _scales_logits(method) and outputs.meaning == "class" and outputs.scale != "logits":
            text = f"{name} scales the logits, which cannot be recovered from the model's {outputs.scale}"
            raise ScenarioError(f"{key}: {text}; remove the model's last softmax, and use cross_entropy")


def find_output_problems(choice: TaskChoice) -> Iterator[tuple[str, str]]:
    """Yield (scenario key, problem) for outputs that would train, but get wrong scores."""
    given = choice.scenario.task or LearningTask()
    if given.output_scale is None and (text := _explain_contradiction(choice)):
        yield "task.loss", f"{text}. To train it as it is, set `task.output_scale: {choice.outputs.scale}`"
    if given.output_scale is None and _hides_scale(choice):
        text = f"is required, because the loss {choice.loss.kind} is not least where the outputs equal the targets"
        yield "task.output_scale", f"{text}; write `log` if they are logarithms, or `linear` to score them as they are"
    if given.metrics is None and choice.outputs.meaning == "distribution" and not _has_distributions(choice):
        text = "reads each target as the probabilities of classes, but they do not add up to 1"
        yield "task.loss", f"{text}; for several labels, use bce, or list `task.metrics` to keep this loss"
    for key, name, method in _list_logit_readers(choice.scenario):
        if _scales_logits(method) and choice.trial.find_last_layer(choice.loss) == "log_softmax":
            cause = f"{name} scales logits, but the model ends in log_softmax, so it would raise the missing classes"
            yield key, f"{cause}; remove the log_softmax, and use cross_entropy"


def find_output_warnings(choice: TaskChoice) -> Iterator[tuple[str, str]]:
    """Yield (scenario key, warning) for metrics that say little about a loss."""
    pytorch = find_pytorch_loss(choice.loss)
    if pytorch is not None and pytorch.takes_signs and any(map(is_built_in, choice.task.metrics or ())):
        text = f"{choice.loss.kind} takes the labels -1 and 1, so errors such as mse do not show how well it classifies"
        yield "task.metrics", f"{text}; list a metric of your own, or use bce with the labels 0 and 1"


def _hides_scale(choice: TaskChoice) -> bool:
    """Return whether built-in metrics would compare outputs with targets that a user's loss wants them to miss."""
    if find_declared_scale(choice.loss) is not None or choice.outputs != Outputs("numbers", "linear"):
        return False
    output = choice.run_model(choice.loss)
    if output is None or not any(map(is_built_in, choice.task.metrics or ())):
        return False
    with random_generators.restoring_generators(output.device):
        return is_least_elsewhere(choice.loss, choice.trial.sampled_targets, output.shape[1:])


def _explain_contradiction(choice: TaskChoice) -> str | None:
    if choice.outputs.scale == "linear":
        return None
    return explain_contradiction(choice.loss, choice.outputs, choice.trial.find_last_layer(choice.loss))


def _rejects_outputs(choice: TaskChoice) -> bool:
    """Return whether a loss of probabilities fails on the model's outputs, at the latest after one step."""
    if not choice.trial.has_own_model:
        return True
    output = choice.run_model(choice.loss)
    return output is not None and bool(((output < 0) | (output > 1)).any())


def _has_distributions(choice: TaskChoice) -> bool:
    y = choice.trial.sampled_targets
    pytorch = find_pytorch_loss(choice.loss)
    return adds_up_to_one(y.exp() if pytorch is not None and getattr(pytorch.module, "log_target", False) else y)


def _scales_logits(method: object) -> bool:
    return getattr(method, "_scales_logits", False)


def _list_logit_readers(scenario: Scenario) -> Iterator[tuple[str, str, object]]:
    """Yield the key, the name and the object of each active method that needs a logit for each class."""
    hooks: Sequence[ClientHooks] = list_all_hooks(scenario)
    for hook in hooks:
        if not hook.has_no_hooks and "class_logits" in collect_needs(hook):
            key = "client.objective" if hook == scenario.client.objective else "strategy.name"
            yield key, getattr(hook, "name", None) or type(hook).__name__, hook
    if scenario.personal is not None and "class_logits" in collect_needs(scenario.personal):
        yield "personal", scenario.personal.method, scenario.personal
