"""Inputs may be a dict of arrays, outputs may have `.logits`, and a batch is cut to its longest row."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.core import ScenarioError
from fedsim.data.reading.dict_inputs import pack_and_pad_inputs
from fedsim.models.modules.input_output_hooks import add_input_output_hooks

SCENARIO = {
    "name": "dict",
    "rounds": 1,
    "data": {"dataset": "digits", "clients": 2},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "batch_size": 2},
    "engine": {"kind": "serial"},
}
STREAM = np.random.default_rng(0)
ROWS = [STREAM.integers(1, 9, length).tolist() for length in [2, 5, 3, 8, 1, 4, 6, 2, 3, 4, 2, 3]]
LABELS = [row[0] % 2 for row in ROWS]


def tokenize(rows, padding=True):
    width = max(map(len, rows))
    found = {"input_ids": rows, "attention_mask": [[1] * len(row) for row in rows]}
    return (
        {name: np.array([row + [0] * (width - len(row)) for row in one]) for name, one in found.items()}
        if padding
        else found
    )


class ByName(nn.Module):
    def __init__(self, num_outputs):
        super().__init__()
        self.table = nn.Embedding(9, num_outputs)

    def forward(self, input_ids, attention_mask=None):
        assert attention_mask[:, -1].any(), "the batch is longer than its longest row"
        return SimpleNamespace(logits=(self.table(input_ids) * attention_mask[..., None]).sum(1))


class ByDict(ByName):
    def forward(self, batch):
        return {"logits": super().forward(**batch).logits}


class Tagger(ByName):
    def forward(self, input_ids, **others):
        assert others["attention_mask"][:, -1].any()
        return self.table(input_ids)


def make_hub_datasets():
    from datasets import Dataset

    table = Dataset.from_dict({"text": ["a"] * 12, **tokenize(ROWS, padding=False), "label": LABELS})
    return {"train": table.select(range(8)), "test": table.select(range(8, 12))}


FORMS = {
    "padded separately": lambda: (tokenize(ROWS[:8]), LABELS[:8], tokenize(ROWS[8:]), LABELS[8:]),
    "not padded": lambda: ((tokenize(ROWS[:8], False), LABELS[:8]), (tokenize(ROWS[8:], False), LABELS[8:])),
    "no mask": lambda: {
        "x": {"input_ids": ROWS[:8]},
        "y": LABELS[:8],
        "x_test": {"input_ids": ROWS[8:]},
        "y_test": LABELS[8:],
    },
    "tensors with labels": lambda: {
        part: {name: torch.tensor(one) for name, one in (tokenize(ROWS[rows]) | {"labels": LABELS[rows]}).items()}
        for part, rows in {"train": slice(8), "test": slice(8, 12)}.items()
    },
    "datasets": make_hub_datasets,
}


@pytest.mark.slow
def test_all_forms_of_tokenized_data_give_the_same_run(tmp_path):
    runs = [fedsim.run(SCENARIO, out=tmp_path / name, model=ByName, data=make()) for name, make in FORMS.items()]
    runs.append(fedsim.run(SCENARIO, out=tmp_path / "dict", model=ByDict, data=FORMS["no mask"]()))
    assert len({run.summary["params_sha256"] for run in runs}) == 1
    table = torch.from_numpy(np.load(runs[0].folder / "params.npz")["table.weight"])
    logits = torch.stack([table[row].sum(0) for row in ROWS[8:]])
    expected = nn.functional.cross_entropy(logits, torch.tensor(LABELS[8:]))
    assert runs[0].final["test_loss"] == pytest.approx(float(expected), rel=1e-6)


def test_token_targets_of_different_lengths_are_masked(tmp_path):
    clients = np.array(["a", "b"] * 4, dtype=object)  # as a pandas column of text gives them
    tags = [[token % 8 + 1 for token in row] for row in ROWS]
    data = {"x": tokenize(ROWS[:8], False), "y": tags[:8], "client": clients}
    data |= {"x_test": tokenize(ROWS[8:], False), "y_test": tags[8:]}
    run = fedsim.run(SCENARIO, out=tmp_path / "run", model=Tagger, data=data, evaluate={"batch_size": 3})
    table, tokens = torch.from_numpy(np.load(run.folder / "params.npz")["table.weight"]), np.concatenate(ROWS[8:])
    expected = nn.functional.cross_entropy(table[tokens], torch.from_numpy(tokens % 8 + 1))
    assert run.final["test_loss"] == pytest.approx(float(expected), rel=1e-6)


def test_padding_is_kept_if_it_has_unmasked_targets():
    inputs = tokenize(ROWS)
    assert not pack_and_pad_inputs([(inputs, inputs["input_ids"])])[1].padded
    assert pack_and_pad_inputs([(inputs, np.where(inputs["attention_mask"], inputs["input_ids"], -100))])[1].padded


def test_each_field_keeps_its_type_and_shape():
    class Echo(nn.Module):
        def forward(self, **inputs):
            return inputs

    inputs = {"image": torch.rand(3, 1, 2, 2), "id": torch.tensor([5, 2**24, 0]), "flag": torch.rand(3, 2) > 0.5}
    ((x, _),), fields = pack_and_pad_inputs([(inputs, [0, 1, 0])])
    add_input_output_hooks(module := Echo(), fields)
    torch.testing.assert_close(module(torch.from_numpy(x)), inputs, rtol=0, atol=0)


class NeedsMore(ByName):
    def forward(self, input_ids, positions):
        raise AssertionError


@pytest.mark.parametrize(
    ("x", "options", "key"),
    [
        (tokenize(ROWS), {"model": {"name": "mlp"}}, "model.name"),
        (tokenize(ROWS), {"model": NeedsMore}, "model: .*positions"),
        (tokenize(ROWS), {"data__divide_by": 2}, "data.divide_by"),
        (tokenize(ROWS[:5]), {}, "data.dataset"),
        ({"text": ["a"] * 12}, {}, "data.dataset"),
        ({"id": np.full(12, 2**30), "size": np.ones(12)}, {}, "data.dataset"),
    ],
)
def test_unusable_inputs_are_rejected(tmp_path, x, options, key):
    with pytest.raises(ScenarioError, match=key):
        fedsim.run(SCENARIO, out=tmp_path / "run", **({"model": ByName, "data": {"x": x, "y": LABELS}} | options))
