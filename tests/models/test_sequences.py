"""Sequence models are causal, and batched training matches sequential training."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from fedsim.core import Examples, LocalTrainingConfig, ScenarioError
from fedsim.data import Partitioned
from fedsim.engine.experiment.build_from_scenario import build_experiment as assemble
from fedsim.models.embedding_gru import EmbeddingGru
from fedsim.models.modules.building import build_model, build_parameter_layout
from fedsim.models.sequence_model import SequenceModel
from fedsim.models.transformer_tiny import TransformerTiny
from fedsim.scenario import from_dict
from tests.clients.fakes import ragged, train
from tests.clients.test_kernels import assert_close

MODELS = [EmbeddingGru(embedding=3, hidden=5), TransformerTiny(width=8, heads=2, layers=1)]


def filled(config: SequenceModel, length: int = 6, classes: int = 7) -> torch.nn.Module:
    module = build_model(config, (length,), classes)
    start = config.create_initial_parameters(build_parameter_layout(module), 3)
    assert start is not None
    torch.nn.utils.vector_to_parameters(torch.from_numpy(start), module.parameters())
    return module


def rows_of_tokens() -> Partitioned:
    data = ragged((6,), np.array([5, 2, 3]))
    stream = np.random.default_rng(2)
    x, y = (stream.integers(0, 7, (10, 6)) for _ in range(2))
    return replace(data, x=x, y=y, num_classes=7, test=Examples(x[:2], y[:2]))


@pytest.mark.parametrize("config", MODELS, ids=lambda config: config.name)
def test_no_output_depends_on_a_later_token(config: SequenceModel) -> None:
    module, x = filled(config), torch.arange(12).reshape(2, 6) % 7
    other = x.clone()
    other[:, 4:] = (other[:, 4:] + 1) % 7
    with torch.no_grad():
        one, two, last = module(x), module(other), filled(replace(config, outputs="last"))(x)
    assert one.shape == (2, 6, 7)
    torch.testing.assert_close(one[:, :4], two[:, :4])
    assert not torch.allclose(one[:, 4], two[:, 4])
    torch.testing.assert_close(last, one[:, -1])


@pytest.mark.parametrize("config", MODELS, ids=lambda config: config.name)
def test_batched_training_equals_sequential_training(config: SequenceModel) -> None:
    data, work = rows_of_tokens(), LocalTrainingConfig(batch_size=2, lr=0.1, lane=1, local_epochs=1)
    everyone = np.arange(3)
    assert_close(train(config, replace(work, lane=3), data, everyone), train(config, work, data, everyone))


def test_the_gates_are_those_of_pytorch() -> None:
    module = filled(EmbeddingGru(embedding=3, hidden=5))
    gru = torch.nn.GRU(3, 5, batch_first=True)
    gru.weight_ih_l0.data, gru.bias_ih_l0.data = module.inputs.weight.data, module.inputs.bias.data
    gru.weight_hh_l0.data, gru.bias_hh_l0.data = module.state.weight.data, module.state.bias.data
    x = torch.arange(12).reshape(2, 6) % 7
    with torch.no_grad():
        torch.testing.assert_close(module(x), module.output(gru(module.embedding(x))[0]))


@pytest.mark.parametrize("config", MODELS, ids=lambda config: config.name)
def test_inputs_that_are_not_sequences_are_rejected(config: SequenceModel) -> None:
    with pytest.raises(ScenarioError, match=r"model\.name: .*token"):
        build_model(config, (1, 8, 8), 10)


def test_a_token_that_the_model_does_not_know_is_rejected_before_a_round() -> None:
    model = {"name": "embedding-gru", "vocabulary": 6}
    scenario = from_dict({"name": "rare", "rounds": 1, "data": {"dataset": "digits", "clients": 3}, "model": model})
    with pytest.raises(ScenarioError, match=r"model.vocabulary: .* 6, .* 6; .* 7$"):
        assemble(scenario, rows_of_tokens())


def test_heads_divide_the_width() -> None:
    assert {key for key, _ in TransformerTiny(width=10, heads=4).find_problems()} == {"heads"}
