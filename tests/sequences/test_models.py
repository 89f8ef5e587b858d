"""Sequence models get the user's shapes, types and labels, and doubtful scores get a warning."""

import warnings

import numpy as np
import pytest
import torch

import fedsim
from fedsim.core import ScenarioError
from fedsim.models.modules.quiet_vmap import quiet_vmap
from tests.engine.matrix import full_except
from tests.sequences.helpers import build, counting, final, npz, own, scenario, train, warnings_of, weights

LAZY = {"dataset": "tests.sequences.networks:Saved", "clients": 2, "lazy": True}


def next_tokens(length=7, dtype=np.int64):
    rows = counting(length).astype(dtype)
    return npz(x=rows[:, :-1], y=rows[:, 1:])


def last_token(dtype=np.int64, first=0):
    rows = (counting() + first).astype(dtype)
    return npz(x=rows[:, :-1], y=rows[:, -1])


def sensors(scales=1, axes=(0, 1, 2)):
    x = np.random.default_rng(0).normal(size=(300, 8, 3))
    return npz(x=(x * scales).transpose(axes), y=1 * (x[:, -1, 0] > 0))


def padded(length=20):
    rng = np.random.default_rng(0)
    return rng.integers(1, 6, (200, length)) * (np.arange(length) < rng.integers(3, 10, (200, 1)))


@pytest.mark.slow
def test_the_added_axis_goes_only_if_the_model_fails_with_it():
    data = sensors()
    assert final(train(data, own("Series"))) > 0.8
    for keys, model in (data, own("convolution")), (data, "lstm"), (LAZY, own("Series")):
        assert build(keys, model).data.input_shape == (8, 3)
    for model in own("Series", reshapes=True), "mlp":
        assert build(data, model).data.input_shape == (1, 8, 3)


@pytest.mark.parametrize("lazy", [False, True])
@pytest.mark.parametrize(("layout", "axes"), [("series", (0, 1, 2)), ("series_channels_first", (0, 2, 1))])
def test_each_sensor_gets_its_own_scale(layout, axes, lazy):
    stored = sensors([1, 1000, 0.01], axes)
    keys = (LAZY if lazy else stored) | {"normalise": "channel"}
    assert "data.layout" in warnings_of(keys | {"layout": "channels_first"})
    experiment = build(keys | {"layout": layout}, "gru")
    x = experiment.data.select_examples(experiment.data.order).x[:].transpose(axes)
    np.testing.assert_allclose([x.mean((0, 1)), x.std((0, 1))], [[0] * 3, [1] * 3], atol=1e-5)
    assert experiment.trainer.module.recurrent.input_size == 3


@pytest.mark.parametrize(
    "dtype", ["uint8", "int32", *(pytest.param(name, marks=pytest.mark.full) for name in ("int8", "uint16", "uint64"))]
)
def test_tokens_of_any_width_reach_an_embedding(dtype):
    first = 100 if dtype == "int8" else 240
    data = last_token(dtype, first)
    built_in = {"name": "embedding-gru", "outputs": "last", "vocabulary": 256}
    for keys, model in (data, built_in), (data, "lstm"), (data, own("Last", size=256)), (LAZY, own("Last", size=256)):
        np.testing.assert_array_equal(build(keys, model).data.x[:], counting()[:, :-1] + first, strict=True)


def test_bytes_need_a_divisor_unless_the_model_embeds_them():
    data = last_token("uint8")
    assert build(data, own("Casting")).data.x.max() == 11
    for keys in data, LAZY, LAZY | {"lazy": False}:
        for model in "linear", "mlp_dropout":
            with pytest.raises(ScenarioError, match=r"data.divide_by"):
                build(keys, model)


@pytest.mark.slow
@pytest.mark.parametrize("length", [7, pytest.param(13, marks=pytest.mark.full)])
def test_logits_with_the_classes_first_train_as_those_with_the_classes_last(length):
    data = next_tokens(length, np.int32)
    expected = train(data, own("Tokens"))
    assert final(expected) > 0.9
    for task in (
        {},
        {"class_axis": 1},
        {"loss": "cross_entropy"},
        {"loss": "tests.sequences.networks:cross_entropy_over_time"},
    ):
        run = train(data, own("ClassesFirst"), task=task)
        assert final(run, "perplexity") == pytest.approx(final(expected, "perplexity"), rel=1e-3)


def refusal_of(*arguments, **keys):
    with pytest.raises(ScenarioError) as caught:
        build(*arguments, **keys)
    return str(caught.value)


def test_square_logits_are_probed_or_doubted():
    data = next_tokens(13)
    assert build(data, own("ClassesFirst")).task.class_axis == 1
    assert not warnings_of(data, own("Tokens"))
    assert "task.class_axis" in refusal_of(data, own("FixedLength"))


def test_labels_keep_their_numbers_only_for_a_model_with_extra_outputs():
    data = last_token(first=2)
    np.testing.assert_equal(build(data, own("Last", size=20)).data.y, counting()[:, -1] + 2)
    np.testing.assert_equal(build(data, "mlp").data.y, counting()[:, -1])
    with pytest.raises(ScenarioError, match="model"):
        build(npz(x=counting(), y=counting()[:, 0] * 10), own("Last", size=20))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "model"),
    full_except(
        [
            (lambda: last_token("int16", 2), own("Last", size=20)),
            (last_token, own("TimeFirst", batch_first=False)),
            (last_token, own("Packing")),
            (next_tokens, own("Tied")),
            (next_tokens, "lstm"),
            (lambda: next_tokens(13), own("ClassesFirst")),
        ],
        1,
        2,
        3,
    ),
)
def test_idioms_train_without_warnings_and_resume(make, model, caplog):
    data = make()
    whole = train(data, model)
    assert final(whole) > 0.8
    assert "warning" not in caplog.text
    fedsim.run(scenario(data, model, rounds=1), out="part")
    np.testing.assert_equal(weights(fedsim.resume("part", rounds=2)), weights(whole))


def test_the_trial_of_vmap_is_quiet(recwarn):
    build(last_token(), own("Packing"))
    assert not recwarn


def test_quiet_vmap_leaves_the_warnings_of_the_user_alone():
    def count(x):
        warnings.warn("mine", stacklevel=1)
        return torch.histc(x)

    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("default")
        for _ in range(3):
            quiet_vmap(count)(torch.ones(2, 3))
        assert [str(warning.message) for warning in shown] == ["mine"]
        torch.func.vmap(count)(torch.ones(2, 3))
        assert "performance drop" in str(shown[-1].message)


@pytest.mark.parametrize(("name", "word"), [("NeedsState", "hidden"), ("KeepsState", "local variable")])
def test_a_recurrent_state_gets_fitting_advice(name, word):
    with pytest.raises(ScenarioError, match=word):
        build(next_tokens(), own(name))


def test_a_small_embedding_is_named_even_if_the_tokens_are_narrow():
    with pytest.raises(ScenarioError, match="embeds 3 tokens"):
        build(last_token("int32"), own("Last", size=3))


def test_items_with_lengths_are_pointed_to_a_dict():
    last_token()
    with pytest.raises(ScenarioError, match="dict"):
        build({"dataset": "tests.sequences.networks:WithLengths", "clients": 2})


@pytest.mark.parametrize(("step", "token"), [(1, 0), (-1, 0), (1, 11)])
def test_padded_targets_are_ignored_or_refused(step, token):
    rows = np.where(padded() == 0, token, padded())[:, ::step]
    data = npz(x=rows[:, :-1], y=rows[:, 1:])
    if token:
        assert f"ignore_index: {token}" in refusal_of(data, own("Tokens"))
    else:
        assert (build(data, own("Tokens")).data.y == -100).tolist() == (
            (rows[:, :-1] == 0) | (rows[:, 1:] == 0)
        ).tolist()
    assert not warnings_of(data, own("Tokens"), task={"ignore_index": token})


def test_padding_that_shares_its_value_with_a_tag_cannot_be_ignored_by_value():
    assert "write -100" in refusal_of(npz(x=padded(), y=padded() % 3), "gru")


@pytest.mark.parametrize("name", ["lstm", "gru"])
def test_built_in_models_read_a_row_at_its_last_real_token(name):
    data = npz(x=padded(), y=padded()[:, 0] % 2)
    module = build(data, name).trainer.create_module()
    state = module.recurrent(module.embedding(torch.tensor([[3, 0, 4]])))[0][:, -1]
    torch.testing.assert_close(module(torch.tensor([[3, 0, 4, 0, 0]])), module.output(state))
    assert not warnings_of(data, name)
    assert build(last_token(), name).scenario.model.form.padding is None


def test_other_models_that_read_padding_get_a_warning():
    data = npz(x=padded(), y=padded()[:, 0] % 2)
    assert "model.name" in warnings_of(data, {"name": "embedding-gru", "outputs": "last", "vocabulary": 6})
    assert "padding" in warnings_of(data, own("Last"))["model"]


def test_unshifted_targets_are_refused():
    assert "shift" in refusal_of(npz(x=counting(), y=counting()), "embedding-gru")


def test_outputs_that_follow_the_batch_are_refused_with_the_line():
    assert "batch_first" in refusal_of(next_tokens(), own("Tokens", batch_first=False))
    assert "networks.py:" in refusal_of(next_tokens(), own("PositionsAlongBatch"))
    uneven = {"dataset": "tests.sequences.networks:uneven_rows", "clients": 2}
    assert "attention_mask" in refusal_of(uneven, own("Mean"))
    assert not warnings_of(uneven, own("MaskedMean"))
