"""With dropout, the text path differentiates its own loss, also if the model repeats its forward pass."""

import json
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.checkpoint import checkpoint

from fedsim.clients.kernels.text import frozen_products, parts
from fedsim.engine.experiment import build_experiment
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.pretrained import loading
from fedsim.scenario import from_dict
from tests.engine.matrix import full_except
from tests.models.families import create_scenario, draw_texts, save_model

pytestmark = pytest.mark.slow  # Importing transformers takes seconds.

OPTIONS = {
    "llama": {"attention_dropout": 0.3},
    "qwen2": {"attention_dropout": 0.3},
    "gemma2": {"attention_dropout": 0.3, "num_key_value_heads": 1, "head_dim": 8},
    # ReLU's kinks would disturb a finite difference.
    "opt": {"activation_function": "gelu"},
    "bart": {"init_std": 0.2},
    "pegasus": {"init_std": 0.2},
}
CLASSIFIERS = "bert", "roberta", "xlnet", "bart", "gpt2", "llama", "opt"
LANGUAGE_MODELS = "gpt2", "llama", "qwen2", "gemma2", "opt", "xglm", "pegasus"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def prepare(family, *, classifies, in_config=False):
    kind = "AutoModel" if classifies else "AutoModelForCausalLM"
    save_model(family, kind, initializer_range=0.2, **OPTIONS.get(family, {}))
    if in_config:
        write_checkpointing_into_config()
    rows = [{"q": text, "y": number % 3} for number, text in enumerate(draw_texts(6, 1, 1, 14))]
    return create_scenario(rows, {"text": "q", "label": "y"} if classifies else {"text": "q"})


def write_checkpointing_into_config():
    config = Path("model/config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"gradient_checkpointing": True}))


def build(scenario, overrides=None):
    return build_experiment(from_dict(scenario, [*(overrides or {}).items()])).trainer


def differentiate(trainer, seed=0):
    """Return the loss of one batch and its gradient, with the dropout masks of a seed."""
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        loss, gradients = trainer.kernel._compute_gradients(*trainer._read_examples(0, np.arange(6)))
    pairs = zip(list_trainable_parameters(trainer.module), gradients, strict=True)
    return float(loss), [torch.zeros_like(weight) if gradient is None else gradient for weight, gradient in pairs]


def measure_error(trainer):
    """Return the largest error of the slope along the gradient and along those of other masks, relative to its norm."""
    weights = list_trainable_parameters(trainer.module)
    start = [weight.detach().clone() for weight in weights]
    loss, gradient = differentiate(trainer)
    other_loss, other = differentiate(trainer, seed=1)
    assert loss != other_loss, "dropout must be on"
    errors = []
    for direction in gradient, other:
        step = 2e-3 / float(torch.cat([part.flatten() for part in direction]).norm())
        losses = []
        for sign in 1, -1, 0:
            for weight, value, part in zip(weights, start, direction, strict=True):
                weight.data.copy_(value + sign * step * part)
            losses += [differentiate(trainer)[0]] if sign else []
        slope = sum(float((one * two).sum()) for one, two in zip(gradient, direction, strict=True))
        errors.append(abs((losses[0] - losses[1]) / 2 - step * slope) / 2e-3)
    return max(errors) / float(torch.cat([part.flatten() for part in gradient]).norm())


@pytest.mark.parametrize(
    ("family", "classifies"),
    full_except([*((name, True) for name in CLASSIFIERS), *((name, False) for name in LANGUAGE_MODELS)], 0, 2, 7, 8),
)
def test_the_gradient_is_the_slope_of_the_loss_with_either_kind_of_checkpointing(family, classifies):
    scenario = prepare(family, classifies=classifies)
    trainers = [build(scenario), build(scenario, {"client.gradient_checkpointing": True})]
    write_checkpointing_into_config()
    trainers.append(build(scenario))
    is_checkpointed = any(getattr(layer, "gradient_checkpointing", False) for layer in trainers[-1].module.modules())
    assert is_checkpointed == (family != "xlnet")
    for trainer in trainers:
        assert trainer.kernel_choice.text == trainers[0].kernel_choice.text
        assert trainer.kernel_choice.text.obstacle is None
        assert measure_error(trainer) < 2e-3
        torch.testing.assert_close(differentiate(trainer), differentiate(trainers[0]))


def test_the_trial_and_the_finite_difference_notice_other_masks_in_the_backward_pass(monkeypatch):
    scenario = prepare("gpt2", classifies=False, in_config=True)
    unaware = build(scenario)
    monkeypatch.setattr(parts.TextParts, "differentiate", lambda _, part, *inputs: parts.compute_gradients(*inputs))
    assert measure_error(unaware) > 2e-2
    trainer = build(scenario)
    assert "backward pass fails the trial" in trainer.describe()
    assert measure_error(trainer) < 2e-3


class Recompute(torch.autograd.Function):
    """Hand-made checkpointing, which leaves the parameters' gradients in `grad`, as Reformer does."""

    @staticmethod
    def forward(context, run, x):
        context.run, context.x, context.state = run, x.detach().requires_grad_(), torch.get_rng_state()
        return run(x)

    @staticmethod
    def backward(context, gradient):
        with torch.random.fork_rng(), torch.enable_grad():
            torch.set_rng_state(context.state)
            context.run(context.x).backward(gradient)
        return None, context.x.grad


@pytest.mark.parametrize("lane", ["auto", 1])
@pytest.mark.parametrize(
    ("recompute", "needs_backward"),
    [
        (partial(checkpoint, use_reentrant=False), False),
        (partial(checkpoint, use_reentrant=True), True),
        (Recompute.apply, True),
    ],
)
def test_a_model_with_its_own_recomputation_is_right(recompute, needs_backward, lane, monkeypatch):
    load_model = loading.load_model

    def load_recomputing_model(*arguments):
        module = load_model(*arguments)
        for block in module.bert.encoder.layer:
            block.forward = partial(run_block, block.forward)
        return module

    def run_block(forward, x, *others, **options):
        return (
            recompute(lambda x: forward(x, *others, **options), x)
            if torch.is_grad_enabled()
            else forward(x, *others, **options)
        )

    monkeypatch.setattr(loading, "load_model", load_recomputing_model)
    trainer = build(prepare("bert", classifies=True), {"client.lane": lane})
    assert trainer.kernel_choice.uses_backward == needs_backward
    assert ("whole padded batches" in trainer.describe()) == (needs_backward or lane == 1)
    assert measure_error(trainer) < 2e-3


@pytest.mark.parametrize("name", ["apply_onednn_linear", "pack_onednn_weight"])
@pytest.mark.parametrize("is_missing", [True, False])
def test_a_missing_or_wrong_private_operator_is_replaced_by_the_plain_one(name, is_missing, monkeypatch, request):
    scenario = prepare("gpt2", classifies=False)
    lora = {"model.lora": {"rank": 2}}
    plain = differentiate(build(scenario, lora))[0]
    real = getattr(frozen_products, name)

    def broken(first, *others):
        return torch.ops.mkldnn.no_such_operator if is_missing else real(2 * first, *others)

    monkeypatch.setattr(frozen_products, name, broken)
    monkeypatch.setattr(frozen_products, "MIN_ONEDNN_WEIGHTS", 1)
    frozen_products.can_use_onednn.cache_clear()
    request.addfinalizer(frozen_products.can_use_onednn.cache_clear)
    trainer = build(scenario, lora)
    assert not frozen_products.can_use_onednn()
    assert trainer.kernel_choice.text.obstacle is None
    assert differentiate(trainer)[0] == plain
