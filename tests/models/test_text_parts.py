"""A text model that runs in parts gives what its padded batches give."""

import json
from dataclasses import replace
from itertools import pairwise, product
from pathlib import Path

import numpy as np
import pytest
import torch

import fedsim
from fedsim.clients.kernels.text import frozen_products, splitting
from fedsim.clients.training import Trainer
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from tests.engine.matrix import full_except
from tests.models.families import CHATML, create_scenario, draw_texts, save_model

pytestmark = pytest.mark.slow  # Importing transformers takes seconds.

WITHOUT_DROPOUT = {
    "bert": {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0},
    "gpt2": {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},
    "llama": {"tie_word_embeddings": True},
    "gemma2": {"num_key_value_heads": 1, "head_dim": 8, "final_logit_softcapping": 1.0, "sliding_window": 5},
    "xlnet": {"dropout": 0.0, "summary_last_dropout": 0.0},
}
LORA = {"model.lora": {"rank": 2, "targets": "all-linear"}}
BALANCED_AND_SMOOTH = {"class_weights": "balanced", "label_smoothing": 0.1}
LEFT_PADDED = """
import numpy as np

def load():
    generator = np.random.default_rng(0)
    starts = generator.integers(0, 55, (12, 1))
    mask = np.arange(60) >= starts
    ids = generator.integers(4, 300, mask.shape) * mask
    labels = np.where(np.arange(60) > starts, ids, -100)
    labels[3] = -100
    labels[5] = np.where(mask[5], ids[5], -100)  # The last padding token must predict the first real one.
    examples = {"input_ids": ids, "attention_mask": mask.astype(int)}, labels
    return {"train": examples, "test": examples}
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def prepare(family, data="answers", *, dropout=False, **options):
    options |= {} if dropout else WITHOUT_DROPOUT[family]
    kind = "AutoModel" if data == "labels" else "AutoModelForCausalLM"
    save_model(family, kind, template=CHATML if data == "conversations" else None, initializer_range=0.2, **options)
    pairs = zip(draw_texts(12, 1, 1, 60), draw_texts(12, 2, 1, 20), strict=True)
    rows = [{"q": question, "a": answer, "y": len(answer) % 3} for question, answer in pairs]
    for row in rows if data == "conversations" else ():
        row["q"] = [{"role": "user", "content": row["q"]}, {"role": "assistant", "content": row["a"]}] * 2
    columns = {"labels": {"text": "q", "label": "y"}, "conversations": {"text": "q"}}
    scenario = create_scenario(rows, columns.get(data, {"prompt": "q", "response": "a"}) | {"clients": 2})
    if data == "left":
        Path("left.py").write_text(LEFT_PADDED)
        scenario["data"] = {"dataset": "./left.py:load", "clients": 2}
    return scenario | {"client": {"local_steps": 1, "batch_size": 6, "lr": 1.0}}


def build(scenario, overrides=None):
    return build_experiment(from_dict(scenario, [*(overrides or {}).items()]))


def measure(experiment):
    """Return the clients' losses and gradients and the test metrics at a random model, and the tokens in training."""
    trainer = experiment.trainer
    params = trainer.create_initial_model()
    params[: trainer.layout.size] += np.random.default_rng(0).normal(0, 0.05, trainer.layout.size)
    tokens = []
    norm = [layer for layer in trainer.module.modules() if "Norm" in type(layer).__name__][1]  # It is in a block.
    norm.register_forward_pre_hook(lambda _, inputs: tokens.append(inputs[0].shape[:-1].numel()))
    (lane,) = trainer.train_lanes(params, np.arange(2), 1)
    return lane.losses, lane.deltas.copy(), experiment.evaluator.evaluate(params), sum(tokens)


@pytest.mark.parametrize(
    ("family", "data", "overrides"),
    full_except(
        [
            ("bert", "labels", LORA),
            ("bert", "labels", {"client.gradient_checkpointing": True}),
            ("llama", "labels", LORA),
            ("xlnet", "labels", {}),
            ("gpt2", "labels", LORA),
            ("gpt2", "answers", {}),
            ("gpt2", "answers", LORA | {"client.accumulate": 2, "client.batch_size": 3}),
            ("gpt2", "left", LORA),
            ("llama", "left", {}),
            ("llama", "conversations", LORA | {"client.gradient_checkpointing": True}),
            ("gemma2", "answers", LORA),
            ("bert", "labels", {"task.loss": {"kind": "torch.nn:CrossEntropyLoss", "weight": [1, 4, 9]}}),
            ("gpt2", "answers", {"task.loss": {"kind": "token_cross_entropy", **BALANCED_AND_SMOOTH}}),
        ],
        0,
        2,
        3,
        6,
        7,
        9,
        10,
        12,
    ),
)
def test_losses_gradients_and_metrics_are_those_of_the_padded_batch(family, data, overrides, monkeypatch):
    monkeypatch.setattr(frozen_products, "MIN_ONEDNN_WEIGHTS", 1)
    monkeypatch.setitem(splitting.CALL_TOKENS, "cpu", 10)
    scenario = prepare(family, data)
    experiment = build(scenario, overrides)
    plan = experiment.trainer.kernel_choice.text
    needs_padding = (family, data) == ("gpt2", "left")
    assert (plan.obstacle, plan.selects_logits, bool(plan.kept_sides)) == (None, data != "labels", needs_padding)
    assert plan.packs_tokens == (data == "labels" and family in ("bert", "gpt2"))
    losses, gradients, metrics, tokens = measure(experiment)
    padded = measure(build(scenario, overrides | {"client.lane": 1}))
    assert losses == pytest.approx(padded[0], rel=1e-5)
    assert np.abs(gradients - padded[1]).max() < 1e-5 * np.abs(gradients).max()
    assert metrics == pytest.approx(padded[2], rel=1e-5)
    assert tokens < padded[3]


def test_a_batch_without_targets_still_takes_its_step_and_clients_keep_their_scores():
    scenario = prepare("llama", "left") | {"evaluate": {"clients": "all", "last_seen": True}}
    scenario["client"] = {"local_epochs": 1, "batch_size": 1, "lr": 0.1, "weight_decay": 0.1, "momentum": 0.5}
    scenario["task"] = {"metrics": ["perplexity"]}
    parts, padded = (fedsim.run(scenario, client__lane=lane).final for lane in ("auto", 1))
    for name in "test_loss", "client_perplexity_mean", "last_seen_perplexity_mean":
        assert parts[name] == pytest.approx(padded[name], rel=1e-5)


@pytest.mark.parametrize(("family", "kept"), [("gpt2", ("left",)), ("llama", ())])
def test_the_check_sees_through_16_bits_and_leaves_the_random_state_and_the_weights_alone(family, kept):
    scenario = prepare(family, "left", dropout=True)
    before = torch.get_rng_state()
    trainer = build(scenario, LORA | {"model.dtype": "bfloat16"}).trainer
    assert (trainer.kernel_choice.text.kept_sides, trainer.kernel_choice.text.selects_logits) == (kept, True)
    assert torch.equal(before, torch.get_rng_state())
    assert trainer.module.training
    assert not any(weight.any() for name, weight in trainer.module.named_parameters() if "lora_B" in name)


def test_whatever_needs_the_whole_batch_keeps_it_and_says_so():
    scenario = prepare("bert", "labels")
    Path("loss.py").write_text(
        "from torch.nn.functional import cross_entropy\n"
        "def loss(output, y):\n    return cross_entropy(output, y, reduction='none')\n"
    )
    for overrides in {"client.lane": 1}, {"strategy": "fedlc"}, {"task.loss": "./loss.py:loss"}:
        assert "whole padded batches" in build(scenario, overrides).trainer.describe()
    save_model("bert")
    from transformers import FNetConfig, FNetModel

    # Its Fourier transform mixes the padding into every token.
    FNetModel(FNetConfig(vocab_size=400, hidden_size=8, num_hidden_layers=1, intermediate_size=8)).save_pretrained(
        "model"
    )
    assert "outputs depend" in build(scenario).trainer.describe()


@pytest.mark.parametrize("overrides", [{}, {"client.lane": 1}, {"client.sam_rho": 0.1}])
def test_full_gradients_and_fine_tuning_take_the_path_of_the_run(overrides):
    experiment = build(prepare("gpt2"), overrides)
    fine_tuning = experiment.evaluator.get_fine_tuning_trainer(experiment.scenario.client)
    for trainer in experiment.trainer._full_batch_trainer, fine_tuning:
        assert trainer.kernel_choice.text is experiment.trainer.kernel_choice.text


def test_a_lane_of_one_keeps_the_padded_batches_and_their_dropout():
    experiment = build(prepare("gpt2", dropout=True), LORA)
    work = experiment.trainer.work

    def train(**changes):
        trainer = Trainer(experiment.scenario.model, replace(work, **changes), experiment.data, 0)
        return next(iter(trainer.train_lanes(trainer.create_initial_model(), np.arange(2), 1))).deltas.tobytes()

    assert train(lane=1) != train() == train(gradient_checkpointing=True)


@pytest.mark.parametrize("data", ["answers", pytest.param("labels", marks=pytest.mark.full)])
def test_engines_and_resumes_have_equal_bits(data, quick_hosts):
    # This width reaches oneDNN.
    scenario = prepare("gpt2", data, dropout=True, hidden_size=192) | {"rounds": 2, "checkpoint": {"every": 1}}
    scenario["model"]["lora"] = {"rank": 2}
    scenario["engine"]["nodes"] = 2
    serial = fedsim.run(scenario, out="serial")
    assert "without most padding" in json.dumps(serial.summary["engine"])
    resumed = fedsim.resume(fedsim.run(scenario, rounds=1, out="resumed").folder, rounds=2)
    hosts = fedsim.run(scenario, engine={"kind": "processes", "hosts": 2, "nodes": 2}, out="hosts")
    assert len({(run.summary["params_sha256"], run.final["test_loss"]) for run in (serial, resumed, hosts)}) == 1


def test_the_split_is_the_cheapest_and_a_gpu_splits_only_for_memory():
    def cost(parts):
        fits = all(len(part) == 1 or len(part) * max(part) <= 200 for part in parts)
        return sum(40 + len(part) * max(part) for part in parts) if fits else np.inf

    for lengths in np.random.default_rng(0).geometric(0.02, (20, 7)):
        parts = splitting.split_by_length(lengths, 40, 200)
        assert sorted(np.concatenate(parts)) == list(range(7))
        cuts = ([0, *(np.flatnonzero(is_cut) + 1), 7] for is_cut in product([0, 1], repeat=6))
        least = min(cost([np.sort(lengths)[a:b] for a, b in pairwise(ends)]) for ends in cuts)
        assert cost([lengths[part] for part in parts]) == least
        assert len(splitting.split_by_length(lengths, splitting.CALL_TOKENS["cuda"], splitting.MAX_TOKENS["cuda"])) == 1
