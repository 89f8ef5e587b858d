"""Custom local training: its arguments, its persistent state and its errors."""

from __future__ import annotations

import copy
import os
import random
from dataclasses import dataclass
from pathlib import Path
from threading import Lock
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from fedsim.clients.custom.client_states import (
    ClientStateStore,
    UnserializableStateError,
    deserialize_state,
    serialize_state,
)
from fedsim.clients.custom.kernel import CustomTrainingInputs
from fedsim.clients.custom.user_training_class import UserClassTrainingFactory
from fedsim.clients.training import Trainer
from fedsim.clients.update_validation import ClientTrainingOutcome, UpdateValidatingTrainer
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.core.training_method import LocalTrainingResult, TrainingMethod
from fedsim.models import Model
from fedsim.models.linear import Linear
from fedsim.plugins.errors import PluginError
from tests.clients.fakes import collect, ragged
from tests.clients.step_hooks import Flip, Sam, with_hooks
from tests.models.own import LowRank, Normalised

WORK = LocalTrainingConfig(local_steps=3, batch_size=4, lr=0.1)
EVERYONE = np.arange(7)
COUNT = 0
TABLE, TEACHER = np.zeros(1_000_000, np.float32), torch.nn.Linear(1, 1)
TEACHER.bank = torch.zeros(2)  # no buffer


class Sgd:
    """Plain SGD as custom training code."""

    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        optimizer = torch.optim.SGD(module.parameters(), lr=batches.lr)
        losses = []
        for x, y in batches:
            optimizer.zero_grad()
            loss = cross_entropy(module(x), y)
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        return LocalTrainingResult(module, {"loss": sum(losses) / max(1, len(losses))})


class Counting(Sgd):
    """Also counts how often each client has trained, and draws from every generator."""

    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        state = state or {"times": 0, "draws": []}
        state["times"] += 1
        state["draws"].append(
            [rng.random(), random.random(), float(np.random.rand()), float(torch.rand(()))]  # noqa: NPY002
        )
        return LocalTrainingResult(np.full(len(start), state["times"], np.float32), {"times": state["times"]}, state)


@dataclass(frozen=True, kw_only=True)
class Fixed(TrainingMethod):
    made: Any

    def build(self, folder: str, client: Any) -> Any:
        return self.made


def trainer(made: Any, work: LocalTrainingConfig = WORK, model: Model = Linear()) -> Trainer:  # noqa: B008 - it is frozen
    return Trainer(
        model, work, ragged((6,)), seed=7, custom_work=UserClassTrainingFactory(Fixed(name="fixed", made=made))
    )


def deliver(made: Any, clients: Any = EVERYONE) -> tuple[list[Any], ClientTrainingOutcome]:
    custom, lanes = trainer(made), []
    done = UpdateValidatingTrainer(
        custom, None, custom.create_initial_model(), clients, 1, custom_inputs=CustomTrainingInputs({})
    ).run(lanes.append)
    return lanes, done


def test_custom_sgd_equals_built_in_sgd() -> None:
    plain = Trainer(Linear(), LocalTrainingConfig(local_steps=3, batch_size=4, lr=0.1, lane=1), ragged((6,)), seed=7)
    ours = np.concatenate([lane.deltas.copy() for lane in plain.train_lanes(plain.create_initial_model(), EVERYONE, 1)])
    lanes = list(trainer(Sgd()).train_lanes(plain.create_initial_model(), EVERYONE, 1))
    assert np.allclose(np.concatenate([lane.deltas for lane in lanes]), ours, atol=1e-6)
    assert [lane.steps.item() for lane in lanes] == [3 if count else 0 for count in ragged((6,)).num_examples]


def test_custom_training_is_independent_of_other_clients_and_restores_generators() -> None:
    before = random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist()  # noqa: NPY002
    custom = trainer(Counting())
    together = {
        int(lane.clients[0]): lane.states[0] for lane in custom.train_lanes(custom.create_initial_model(), EVERYONE, 1)
    }
    (alone,) = custom.train_lanes(custom.create_initial_model(), np.array([3]), 1)
    assert deserialize_state(alone.states[0]) == deserialize_state(together[3])
    assert deserialize_state(together[2])["draws"] != deserialize_state(together[3])["draws"]
    (again,) = custom.train_lanes(
        custom.create_initial_model(), np.array([3]), 2, custom_inputs=CustomTrainingInputs(together)
    )
    assert deserialize_state(again.states[0])["times"] == 2
    assert deserialize_state(together[3])["times"] == 1
    assert before == (random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist())  # noqa: NPY002


class Raises:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        raise ValueError("no data here")


class Nan:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        return LocalTrainingResult(start * np.nan)


class Shape:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        return LocalTrainingResult(np.zeros(3, np.float32))


class Nothing:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> Any:
        return None


class Itself:
    count = 0

    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        self.count += 1
        return LocalTrainingResult(module)


class Variable:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        global COUNT
        COUNT += 1
        return LocalTrainingResult(module)


class Store:
    last = 0

    def __init__(self) -> None:
        self.count, self.lock = 0, Lock()


STORE = Store()


class Elsewhere:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        TEACHER.eval()  # A change of mode is allowed.
        TABLE[-1] += 1
        STORE.count += 1
        Store.last += 1
        return LocalTrainingResult(module)


class Teaches:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        TEACHER.bank[1] += 1
        return LocalTrainingResult(module)


class Process:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        os.chdir("/")
        torch.set_default_dtype(torch.float64)
        return LocalTrainingResult(module)


class Unseeded:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        return LocalTrainingResult(np.random.default_rng().normal(size=len(start)))


class Keeps:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        return LocalTrainingResult(module, {}, {"optimizer": torch.optim.SGD(module.parameters())})


class Metric:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        return LocalTrainingResult(module, {"loss": "low"})


class Exits:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        raise SystemExit(3)


MISTAKES = {
    Raises: "ValueError: no data here",
    Nan: "layers.0.weight at index 0",
    Shape: "(28,)",
    Nothing: "NoneType",
    Itself: "changed self.count;",
    Variable: "changed COUNT in test_custom_work.py;",
    Elsewhere: ", ".join(f"{name} in test_custom_work.py" for name in ("TABLE", "STORE", "Store.last")),
    Teaches: "changed TEACHER in test_custom_work.py;",
    Process: "changed the working folder, torch's default dtype;",
    Unseeded: "seed",
    Keeps: "state['optimizer']",
    Metric: "metric 'loss'",
    Exits: "SystemExit: 3",
}


@pytest.mark.parametrize(("made", "text"), MISTAKES.items(), ids=[made.__name__ for made in MISTAKES])
def test_a_mistake_is_reported_in_one_line_with_the_users_file_and_line(made: type[Any], text: str) -> None:
    before = os.getcwd()
    lanes, done = deliver(made(), np.array([0, 1]))
    assert not lanes
    assert [failure.client for failure in done.failures] == [0, 1]
    line, trace, *_ = done.failures[0].text.splitlines()
    assert text in line
    assert trace.startswith("Traceback")
    file, number, _ = line.split(":", 2)
    assert Path(file).name == "test_custom_work.py"
    first = made.train.__code__.co_firstlineno
    assert first <= int(number) < first + 6
    assert torch.get_default_dtype() == torch.float32
    assert os.getcwd() == before


def test_custom_training_may_freeze_a_layer_for_one_round() -> None:
    class Half(Sgd):
        def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
            next(module.parameters()).requires_grad_(round % 2 == 0)
            return super().train(module, batches, start, round, rng, state)

    custom = trainer(Half())
    weights = custom.layout.sizes[0]
    (odd,) = custom.train_lanes(custom.create_initial_model(), np.array([3]), 1)
    assert not odd.deltas[0, :weights].any()
    assert odd.deltas[0, weights:].any()
    (even,) = custom.train_lanes(custom.create_initial_model(), np.array([3]), 2)
    assert even.deltas[0, :weights].any()


def test_changes_to_frozen_parameters_do_not_reach_the_next_client() -> None:
    class Moves(Sgd):
        def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
            if round == 2:
                module.base.weight.data += 1
                raise ValueError
            return super().train(module, batches, start, round, rng, state)

    custom = trainer(Moves(), model=LowRank())

    def train(round: int) -> bytes:
        return next(custom.train_lanes(custom.create_initial_model(), np.array([5]), round)).deltas.tobytes()

    first = train(1)
    with pytest.raises(PluginError):
        train(2)
    assert train(1) == first


class Copied(Sgd):
    """Trains a copy of the module with SGD. The function `gives` chooses what to return."""

    def __init__(self, gives: Any) -> None:
        self.gives = gives

    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        net, before = copy.deepcopy(module), module.state_dict()
        super().train(net, batches, start, round, rng, state)
        return LocalTrainingResult(
            self.gives(net, {name: value - before[name] for name, value in net.state_dict().items()})
        )


def test_a_named_delta_updates_buffers_like_a_returned_module() -> None:
    found = []
    for gives in (
        lambda net, moved: net,
        lambda net, moved: moved,
        lambda net, moved: {name: value.numpy() - np.zeros_like(value.numpy()) for name, value in moved.items()},
    ):
        custom = trainer(Copied(gives), model=Normalised(dropout=0))
        (lane,) = custom.train_lanes(custom.create_initial_model(), np.array([5]), 1)
        assert lane.buffers is not None
        assert lane.buffers.any(axis=1).all()
        found.append(np.concatenate([lane.deltas[0], lane.buffers[0]]))
    assert np.allclose(found[0], found[1], atol=1e-6)
    assert found[1].tobytes() == found[2].tobytes()


def parameters(net: Any, moved: Any) -> Any:
    return {name: moved[name] for name, _ in net.named_parameters()}


def test_a_delta_may_omit_constant_buffers() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Resting(Normalised):
        def build_module(self, input_shape: tuple[int, ...], num_classes: int) -> Any:
            made = super().build_module(input_shape, num_classes)
            made.norm = torch.nn.Identity()
            made.register_buffer("table", torch.ones(3))
            return made

    custom = trainer(Copied(parameters), model=Resting())
    (lane,) = custom.train_lanes(custom.create_initial_model(), np.array([5]), 1)
    assert lane.buffers is not None
    assert lane.buffers.tolist() == [[1, 1, 1]]


def test_a_delta_that_loses_the_statistics_of_a_copy_is_rejected() -> None:
    custom = trainer(Copied(parameters), model=Normalised())
    with pytest.raises(PluginError, match=r"norm\.running_mean.*model\.buffers"):
        list(custom.train_lanes(custom.create_initial_model(), np.array([5]), 1))


def test_other_clients_continue_when_one_fails() -> None:
    class Third(Sgd):
        def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
            if batches.num_examples == ragged((6,)).num_examples[3]:
                raise ValueError("failing")
            return super().train(module, batches, start, round, rng, state)

    lanes, done = deliver(Third())
    failing = np.flatnonzero(ragged((6,)).num_examples == ragged((6,)).num_examples[3]).tolist()
    assert [failure.client for failure in done.failures] == failing
    assert [int(lane.clients[0]) for lane in lanes] == [c for c in EVERYONE.tolist() if c not in failing]


def test_states_survive_serialization_and_reject_arbitrary_objects() -> None:
    value = {"a": [1, 2.5, None, True, "x", b"yz"], 3: (np.arange(3), torch.ones(2, 2, dtype=torch.bfloat16))}
    back = deserialize_state(serialize_state(value))
    assert back["a"] == value["a"]
    assert np.array_equal(back[3][0], value[3][0])
    assert torch.equal(back[3][1], value[3][1])
    assert serialize_state(back) == serialize_state(value)
    with pytest.raises(UnserializableStateError, match="object"):
        serialize_state(object())


def test_a_repeated_round_reads_the_same_states(tmp_path: Path) -> None:
    states = ClientStateStore()
    states.begin_round(1)
    states.write(np.array([4]), (b"one",))
    assert states.begin_round(1) == {}
    states.write(np.array([4, 5]), (b"two", None))
    assert states.begin_round(2) == {4: b"two"}
    states.write(np.array([4]), (b"later",))
    states.commit_or_roll_back(1)
    states.save(tmp_path, "node-0")
    other = ClientStateStore()
    other.load(tmp_path, "node-0", 1)
    assert other.begin_round(2) == {4: b"two"}
    other.write(np.array([6]), (b"six",))
    third = ClientStateStore()
    third.load_snapshot(other.snapshot())
    assert third.begin_round(3) == {4: b"two", 6: b"six"}


def test_returning_no_state_clears_the_previous_state() -> None:
    class Once(Sgd):
        def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
            return LocalTrainingResult(start, {"had": state or 0}, 5 if round == 1 else None)

    custom, states, had = trainer(Once()), ClientStateStore(), []
    for round in (1, 2, 3):
        (lane,) = custom.train_lanes(
            custom.create_initial_model(),
            np.array([3]),
            round,
            custom_inputs=CustomTrainingInputs(states.begin_round(round)),
        )
        states.write(lane.clients, lane.states or ())
        had += [one["had"] for one in lane.metrics or ()]
    assert had == [0, 5, 0]


def test_a_loop_gets_the_batches_and_the_rate_of_the_hooks() -> None:
    plain = Trainer(Linear(), WORK, ragged((6,)), seed=7)
    adjust = with_hooks(plain, Flip(), lr_factor=0.5)
    got, wanted = (collect(one, EVERYONE, build_adjustments=adjust).deltas for one in (trainer(Sgd()), plain))
    np.testing.assert_allclose(got, wanted, atol=1e-6)


@pytest.mark.parametrize("field", ["proximal_mu", "decay", "frozen", "on_step", "mask", "adjust_gradient"])
def test_what_a_loop_cannot_apply_is_named(field: str) -> None:
    custom = trainer(Sgd())
    values = {"frozen": frozenset({0}), "on_step": print, "mask": np.ones((7, custom.layout.size), bool)}
    fields = {} if field == "adjust_gradient" else {field: values.get(field, 0.5)}
    with pytest.raises(ScenarioError, match=field):
        collect(custom, EVERYONE, build_adjustments=with_hooks(custom, Flip() if fields else Sam(), **fields))


class Reading:
    def train(self, module: Any, batches: Any, start: Any, round: int, rng: Any, state: Any) -> LocalTrainingResult:
        loader = torch.utils.data.DataLoader(batches.dataset, batch_size=5)
        counts = sum(torch.bincount(y, minlength=4) for _, y in loader)
        return LocalTrainingResult(module, {"size": len(batches.dataset[:][0])}, reports={"counts": counts})


def test_a_loop_reads_its_dataset_and_reports_values_per_client() -> None:
    custom, clients = trainer(Reading()), np.array([0, 1])
    result = custom.train(custom.create_initial_model(), clients, 1, None, with_hooks(custom, Flip())(clients))
    counts = ragged((6,)).label_counts(clients)
    assert result.reports["counts"].tolist() == [counts[0].tolist(), counts[1, ::-1].tolist()]
    assert result.reports["size"].tolist() == [5, 12]
