"""The code beside the cards does what their authors' code does."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml

import fedsim
from fedsim.analysis.cards.records import read_records
from fedsim.cards import caffe, networks, shakespeare
from fedsim.core import ScenarioError
from fedsim.data.reading.shakespeare_roles import split_complete_works
from fedsim.data.reading.token_windows import LEAF_ALPHABET
from fedsim.scenario import from_dict
from fedsim.study.cards.reproduce import list_builtin_cards, load_paper_reproduction_card, reproduce
from tests.data.stand_ins import write_complete_works

WORKS = """\
THE SONNETS
by William Shakespeare
  No role. A verse
  Nor this. Another
A PLAY
by William Shakespeare
  ANN. One
    two
Enter Bob
  Bob. Three
      Exit
  Ann. Four
THE COMEDY OF ERRORS

by William Shakespeare
ANN. Five
six
ACT II. SCENE 1
A street
BOB. Seven
<<A NOTICE
OF TWO LINES>>
A LOVER'S COMPLAINT
by William Shakespeare
  No role. A verse
  Nor this. Another
"""


@pytest.fixture
def text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSIM_DATA", "nothing")
    write_complete_works(Path("works.txt"))
    return ["data.path=works.txt"]


def test_complete_works_are_split_by_indentation():
    assert split_complete_works(WORKS) == ["One\ntwo\nFour", "Three\n  Exit", "Five\nsix", "Seven"]


def test_mcmahans_card_has_the_papers_updates_on_roles_of_the_papers_length(monkeypatch):
    # The paper's average role has 92 lines of 42 characters. A role of two lines is no client.
    roles = ["\n".join(["a" * 41] * 74 + ["b" * 99] * 18)] * 3 + ["a\na"]
    monkeypatch.setattr(shakespeare, "read_roles", lambda _: (roles, ""))
    card = load_paper_reproduction_card("mcmahan2017-shakespeare")
    data = card.data.load(1)
    assert card.client.local_epochs * data.num_examples.mean() / card.client.batch_size == 7.4
    start, end, carriage_return, a, b = range(5)
    assert data.x[0, :43].tolist() == [start, *[a] * 41, carriage_return]
    assert data.y[0].tolist() == [*[a] * 41, carriage_return, end, *[-100] * 37]
    assert data.test.y.tolist() == [[b] * 80] * 54


def test_fedvarps_cards_read_the_papers_edition_by_leafs_rule(text, monkeypatch):
    monkeypatch.setattr(shakespeare, "_TEST_WINDOWS", 50)
    first = load_paper_reproduction_card("jhunjhunwala2022-shakespeare", text).data.load(1)
    data = load_paper_reproduction_card("jhunjhunwala2022-shakespeare-smoothed", text).data.load(1)
    assert first.num_examples.tolist() == data.num_examples.tolist()
    role = "To be, or not to be, that is " + "the question that I put to you " * 14
    assert "".join(LEAF_ALPHABET[token] for token in data.y[:40]) == role[20:60]
    assert len(data.test.y) == 50
    for x, y in zip(data.test.x, data.test.y, strict=True):
        assert "".join(LEAF_ALPHABET[token] for token in (*x, y)) in role


@pytest.mark.parametrize("name", ["mcmahan2017-shakespeare", "jhunjhunwala2022-shakespeare"])
@pytest.mark.parametrize("path", ["absent.txt", "works.txt"])
def test_missing_or_other_text_is_rejected(text, name, path):
    Path("works.txt").write_text("ACT I.\n\nANN.\nWho is there?\n")
    with pytest.raises(ScenarioError, match=r"data\.path"):
        load_paper_reproduction_card(name, [f"data.path={path}"]).data.load(1)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_record_names_its_edition(text):
    small = ["rounds=1", "model.hidden=4", "engine={kind: serial}"]
    reproduce("mcmahan2017-shakespeare", text + small, quick=True, parallel=1, record="lines.jsonl")
    (record,) = read_records(Path("lines.jsonl")).values()
    assert "1994" in record.summary["edition"]


@pytest.mark.parametrize("share", [0, 0.2, 0.5, 1])
def test_every_client_of_fedstales_card_swaps_a_share_of_its_pair(tmp_path, share):
    partition = yaml.safe_load(list_builtin_cards()["rodio2024-mnist"].read_text())["data"]["partition"]
    partition["of"]["share"] = share
    labels = np.arange(12_000) % 10
    np.savez(tmp_path / "d.npz", x=labels[:, None].astype("float32"), y=labels)
    section = {"dataset": "npz", "path": str(tmp_path / "d.npz"), "clients": 24, "partition": partition}
    data = from_dict({"name": "t", "rounds": 1, "data": section, "model": {"name": "linear"}}).data.load(1)
    for client, rows in enumerate(np.split(data.order, data.offsets[1:-1])):
        true = data.x[rows, 0].astype(int)
        pair = (8, 9) if client % 2 else (0, 1)
        expected = [(old, new) for old, new in (pair, pair[::-1]) for _ in range(int(share * sum(true == old)))]
        assert sorted((old, new) for old, new in zip(true, data.y[rows], strict=True) if old != new) == expected
    assert np.array_equal(data.test.x[:, 0], data.test.y)


def test_caffes_lenet_has_its_size():
    assert sum(parameter.numel() for parameter in caffe.lenet().parameters()) == 431_080


def build_layer():
    layer = torch.nn.Linear(2, 2)
    torch.nn.utils.vector_to_parameters(torch.linspace(-1, 1, 6), layer.parameters())
    return layer


@pytest.mark.slow
def test_solver_takes_caffes_steps_in_gossip(tmp_path):
    x = torch.tensor([[1.0, 2.0], [0.5, -1.0]] * 2)
    y = torch.tensor([0, 1] * 2)
    # Both clients hold the same examples, so merging changes nothing.
    np.savez(tmp_path / "d.npz", x=x, y=y, client=[0, 0, 1, 1], x_test=x, y_test=y)
    solver = {"name": "fedsim.cards.caffe:Solver", "gamma": 0.5, "weight_decay": 0.1}
    scenario = {
        "name": "t",
        "rounds": 3,
        "data": {"dataset": "npz", "path": str(tmp_path / "d.npz"), "partition": {"kind": "natural"}},
        "client": {"local_steps": 1, "lr": 0.1, "momentum": 0.9, "hooks": [solver], "kernel": "native"},
        "strategy": {"name": "gossip", "preset": "plain", "topology": {"kind": "complete"}, "initialisation": "common"},
    }
    run = fedsim.run(scenario, model=build_layer(), out=tmp_path / "run")
    layer = build_layer()
    history = [0, 0]
    for step in range(3):
        gradients = torch.autograd.grad(torch.nn.functional.cross_entropy(layer(x), y), [layer.weight, layer.bias])
        for k, (weight, rate) in enumerate([(layer.weight.data, 0.1), (layer.bias.data, 0.2)]):
            history[k] = 0.9 * history[k] + rate * (1 + 0.5 * step) ** -0.75 * (gradients[k] + 0.1 * weight)
            weight.sub_(history[k])
    assert run.final["test_loss"] == pytest.approx(torch.nn.functional.cross_entropy(layer(x), y).item(), rel=1e-5)


def test_frozen_masks_differ_by_example_and_leave_the_start_alone():
    own, frozen = networks.bucketing_start(1), networks.bucketing_start(1, frozen_masks=True)
    x = torch.ones(2, 1, 28, 28)
    assert torch.equal(frozen(x), frozen(x))
    assert not torch.allclose(*frozen(x))
    assert torch.equal(frozen.eval()(x), own.eval()(x))


def test_follow_ups_are_judged_only_when_all_their_runs_are_recorded(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "docs")
    import misses

    template = next(iter(read_records(misses.RECORDS / "karimireddy2022-mnist.jsonl.xz").values()))
    runs = {}
    monkeypatch.setattr(misses, "read_records", lambda _: runs)
    for setting, log in misses.LOGS.items():
        assert misses.format_predictions("starts").count("not run") == 4
        curve = range(0, 601, 30), np.array([0, *log.split()], float) / 100
        runs[setting] = replace(template, setting=setting, entry="own masks", curves={"test_accuracy": curve})
    values = [measure.compute() for _, measure, _ in misses.PREDICTIONS["starts"]]
    assert values[::2] == pytest.approx([64.27, 0], abs=0.02)

    # The filter delays a straight line by 40 rounds.
    runs[""] = replace(template, entry="fedavg", curves={"test_accuracy": ([0, 120], [0, 0.12])})
    assert "| 6.00 | **not as predicted** |" in misses.format_predictions("smoothing")


def test_predictions_name_entries_of_their_cards(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "docs")
    import misses

    for rows in misses.PREDICTIONS.values():
        card = yaml.safe_load(list_builtin_cards()[rows[0][1].card].read_text())
        assert {measure.entry for _, measure, _ in rows} == {entry["name"] for entry in card["compare"]}
