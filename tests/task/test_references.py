"""Compare losses and metrics with MONAI, scikit-learn and scikit-survival, on inputs with ties and empty classes."""

import numpy as np
import pytest
import torch
from sklearn.metrics import accuracy_score, f1_score, jaccard_score, roc_auc_score
from torch.nn import functional

from fedsim.core import TargetSpec
from fedsim.task.losses.bce import Bce
from fedsim.task.losses.cox import Cox
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.losses.dice import DiceLoss
from fedsim.task.metrics import find_builtin_metric
from fedsim.task.metrics.c_index import CIndex
from fedsim.task.metrics.dice import Dice
from fedsim.task.metrics.iou import Iou
from tests.task.helpers import adapt, score

SIZES = pytest.mark.parametrize("size", [(6, 7), (2, 6, 7)])


def make_masks(size, *, binary=False, ignored=False):
    """Class 3 is only predicted, class 4 never occurs, and image 0 is empty."""
    rng = np.random.default_rng(0)
    output = rng.normal(size=(9, 5, *size)).round(1).astype("f")
    output[:, 4] = -9
    y = rng.integers(0, 3, (9, *size))
    if binary:
        y = rng.integers(0, 2, output.shape)
        y[:, 3:] = 0
    y[0] = 0
    if ignored:
        y[rng.random(y.shape) < 0.2] = y[1] = -100
    targets = TargetSpec(y.shape[1:], 2 if binary else 5, has_masked_targets=ignored, input_shape=(1, *size))
    return targets, torch.tensor(output, requires_grad=True), torch.tensor(y)


def assert_same_loss(ours, theirs, output):
    torch.testing.assert_close(ours, theirs)
    torch.testing.assert_close(*(torch.autograd.grad(loss, output) for loss in (ours, theirs)), rtol=1e-4, atol=1e-8)


@pytest.mark.slow
@pytest.mark.full  # Importing MONAI takes ten seconds.
@SIZES
@pytest.mark.parametrize("binary", [False, True])
@pytest.mark.parametrize("background", [False, True])
def test_dice_and_iou_equal_monai(size, binary, background):
    from monai import losses, metrics

    targets, output, y = make_masks(size, binary=binary)
    loss = adapt(DiceLoss(include_background=background), targets)
    reference = losses.DiceLoss(background, to_onehot_y=not binary, softmax=not binary, sigmoid=binary)
    assert_same_loss(loss.compute_batch_mean(output, y), reference(output, y if binary else y[:, None]), output)
    pair = (output > 0, y) if binary else [functional.one_hot(part, 5).movedim(-1, 1) for part in (output.argmax(1), y)]
    for ours, theirs in ((Dice, metrics.DiceMetric(background)), (Iou, metrics.MeanIoU(background))):
        theirs(*pair)
        value = score(ours(include_background=background, per_image=True), loss, targets, output, y)
        assert value == pytest.approx(theirs.aggregate().item())


@pytest.mark.parametrize("binary", [False, True])
def test_dice_loss_of_ignored_pixels_equals_that_of_a_smaller_image(binary):
    targets, output, y = make_masks((6, 7), binary=binary)
    y[..., 4:] = -100
    mean = adapt(DiceLoss(), targets).compute_batch_mean
    assert_same_loss(mean(output, y), mean(output[..., :4], y[..., :4]), output)


@SIZES
@pytest.mark.parametrize("ignored", [False, True])
@pytest.mark.parametrize("axis", [1, -1])
def test_label_masks_equal_pytorch_and_scikit_learn(size, ignored, axis):
    targets, output, y = make_masks(size, ignored=ignored)
    loss, moved = adapt(CrossEntropy(), targets), output.movedim(1, axis)
    assert_same_loss(loss.compute_batch_mean(moved, y), functional.cross_entropy(output, y), output)
    pair = y[y >= 0], output.argmax(1)[y >= 0]
    expected = dict.fromkeys(("dice", "f1", "f1_macro"), f1_score(*pair, average="macro"))
    expected |= {"iou": jaccard_score(*pair, average="macro"), "accuracy": accuracy_score(*pair)}
    for name, value in expected.items():
        assert score(find_builtin_metric(name), loss, targets, moved, y) == pytest.approx(value), name
    foreground = f1_score(*pair, labels=[1, 2, 3], average="macro")
    assert score(Dice(include_background=False), loss, targets, moved, y) == pytest.approx(foreground)


def test_binary_channels_without_any_positives_do_not_count():
    targets, output, y = make_masks((6, 7), binary=True)
    scores = [f1_score(y[:, k].flatten(), output[:, k].flatten() > 0) for k in range(4)]
    assert score(Dice(), Bce(), targets, output, y) == pytest.approx(np.mean(scores))
    assert [part.shape for part in Dice().measure(output, y)] == [(5,), (5,)]


@pytest.mark.parametrize(("shape", "channels"), [((), 1), ((3,), 3), ((6, 7), 1), ((1, 6, 7), 1), ((2, 6, 7), 2)])
@pytest.mark.slow
def test_soft_and_unknown_targets_equal_pytorch_and_scikit_learn(shape, channels):
    rng = np.random.default_rng(0)
    y = torch.tensor(rng.choice([-100, 0, 0.2, 0.9, 1], (30, *shape)))
    output = torch.tensor(rng.normal(size=y.shape).round(1), requires_grad=True)
    targets = TargetSpec(shape, 0, has_masked_targets=True, input_shape=(1, 6, 7))
    reference = functional.binary_cross_entropy_with_logits(output[y >= 0], y[y >= 0])
    assert_same_loss(adapt(Bce(), targets).compute_batch_mean(output, y).float(), reference.float(), output)
    columns = zip(*(part.detach().reshape(30, channels, -1).unbind(1) for part in (y, output)), strict=True)
    pairs = [(actual[actual >= 0] > 0.5, logits[actual >= 0]) for actual, logits in columns]
    f1 = np.mean([f1_score(actual, logits > 0) for actual, logits in pairs])
    expected = {"f1": f1, "dice": f1, "f1_macro": f1, "auroc": np.mean([roc_auc_score(*pair) for pair in pairs])}
    pooled = y[y >= 0] > 0.5, output[y >= 0] > 0
    expected["accuracy"] = accuracy_score(*pooled)
    if channels == 1:
        expected |= {"f1_binary": f1, "f1_macro": f1_score(*pooled, average="macro")}
    for name, value in expected.items():
        assert score(find_builtin_metric(name), Bce(), targets, output, y) == pytest.approx(value), name


@pytest.mark.parametrize(("count", "levels"), [(7, 2), (60, 5), (300, 1000)])
def test_cox_and_c_index_equal_scikit_survival(count, levels):
    from sksurv.linear_model.coxph import CoxPHOptimizer
    from sksurv.metrics import concordance_index_censored

    rng = np.random.default_rng(count)
    risk, time = rng.integers(0, levels, (2, count)) / levels
    event = rng.random(count) < 0.6
    output, y = torch.tensor(risk[:, None], requires_grad=True), torch.tensor(np.c_[event, time])
    expected = concordance_index_censored(event, time, risk)[0]
    assert score(CIndex(), Cox(), TargetSpec((2,), 0), output, y) == pytest.approx(expected, rel=1e-12)
    reference = CoxPHOptimizer(risk[:, None], event, time, np.zeros(1), "breslow")
    reference.update(np.ones(1))
    # scikit-survival divides by the number of examples.
    loss = Cox().compute_batch_mean(output, y) * event.mean()
    loss.backward()
    assert loss.item() == pytest.approx(reference.nlog_likelihood(np.ones(1)))
    assert risk @ output.grad.numpy() == pytest.approx(reference.gradient)


@pytest.mark.parametrize("name", ["f1", "f1_macro"])
def test_f1_leaves_out_a_label_without_positives(name):
    y = torch.tensor([[1, 0, -100], [0, 0, -100]])
    expected = f1_score(y[:, :2], y[:, :2], average="macro", zero_division=np.nan)
    y[0, 1] = -100
    assert score(find_builtin_metric(name), Bce(), TargetSpec((3,), 2, has_masked_targets=True), y - 0.5, y) == expected
