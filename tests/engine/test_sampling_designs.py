"""Whatever decides who takes part, `sampling_variance` is near the truth, marked as unreliable, or absent."""

from dataclasses import fields, replace
from functools import partial
from itertools import combinations, combinations_with_replacement, product
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.core import FedsimError, ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.participation import SamplingDesign, modulations, processes, selectors
from fedsim.participation.devices import Devices
from fedsim.participation.faults import Faults
from fedsim.participation.membership import GroupMembers
from fedsim.participation.processes.bernoulli import BernoulliProcess
from fedsim.participation.processes.cyclic import CyclicProcess
from fedsim.scenario import from_dict, load
from tests.engine.drawn_cohorts import NAME, compare_with_truth, create_updates

N = 40
BASE = {
    "name": "designs",
    "rounds": 30,
    "data": {"dataset": "digits", "clients": N},
    "model": {"name": "linear"},
    "client": {"local_steps": 4},
    "strategy": {"name": "fedstale", "probabilities": "estimated"},
    "on_client_error": "drop",
    "engine": {"kind": "serial", "nodes": 1},
}
UPDATES = create_updates(np.arange(N) < N // 2)
TRUSTED = ("bernoulli", "cyclic", "full", "markov", "uniform")
SPEEDS = [9.0, 5.0, 4.5, 3.0, 20.0, 6.0, 7.0, 0.5] * (N // 8)


@pytest.fixture(autouse=True)
def _ignore_what_rules_remember(monkeypatch):
    """These tests fix the stored updates. `test_estimate_in_training.py` lets them follow the cohorts."""
    monkeypatch.setattr("fedsim.engine.experiment.variance_estimate.doubt_variance", lambda settings: None)


@pytest.fixture(autouse=True)
def _draw_uniform_phases_in_each_round(monkeypatch):
    cohort = CyclicProcess.cohort

    def draw(self, round):
        starts = np.random.default_rng([round, *self.window_starts[:6]]).integers(self.period, size=self.num_clients)
        return cohort(replace(self, window_starts=starts) if self.has_uniform_phases else self, round)

    monkeypatch.setattr(CyclicProcess, "cohort", draw)


def describe_process(folder, kind, count=N, rate=0.3):
    """Fill in the options that a process has, so that about `rate` of `count` clients take part."""
    size = round(rate * count)
    uniform = {"kind": "uniform", "size": size // 2}
    options = {
        "probabilities": np.linspace(0.5 * rate, 1.5 * rate, count).tolist(),
        "activation": 0.25,
        "period": 20,
        "size": size,
        "tokens": size,
        "rounds": 2,
        "cohorts": [list(range(size)), list(range(count - size, count))],
        "processes": [{"kind": "uniform", "size": size + 2}, {"kind": "bernoulli", "probabilities": 0.8}],
        "groups": [{"share": 0.5, "process": uniform}, {"process": uniform}],
    }
    if kind == "trace":
        rows = "".join(f"{client},{client % 3},{client % 3 + 1}\n" for client in range(N))
        (folder / "trace.csv").write_text(f"client,start_s,end_s\n{rows}")
        options = {"file": str(folder / "trace.csv"), "round_s": 1}
    keys = {field.name for field in fields(processes.get_catalog()[kind])}
    return {"kind": kind} | {key: value for key, value in options.items() if key in keys}


def list_modifiers():
    """Return everything that changes a cohort after its process has drawn it."""
    found = {f"modulate {kind}": {"participation": {"modulate": {"kind": kind}}} for kind in modulations.get_catalog()}
    found |= {
        f"select {how}": {"participation": {"select": {"how": how, "size": 9}}} for how in selectors.get_catalog()
    }
    found |= {field.name: {"faults": {field.name: 0.2}} for field in fields(Faults)}
    deadline = {"steps_per_s": SPEEDS, "deadline_s": 1}
    found |= {
        "deadline_s": {"devices": deadline},
        "jitter": {"devices": deadline | {"jitter": 0.5}},
        "late": {"devices": deadline | {"late": "partial"}},
        "invite": {"devices": {"steps_per_s": SPEEDS, "invite": 1.3}},
        "joins_at": {"groups": {"a": {"size": 20, "joins_at": 12}, "b": {}}},
        "leaves_at": {"groups": {"a": {"size": 20}, "b": {"leaves_at": 12}}},
        "held_out": {"evaluate": {"held_out": 0.2, "clients": "all"}},
        "attackers": {"attack": {"kind": "sign_flip", "share": 0.1, "presence": "always"}},
    }
    # A new key of these sections either changes cohorts, or belongs here.
    neutral = {"file", "batch_size", "decimal", "encoding", "client_ids", "share", "size", "clients"}
    keys = {field.name for field in fields(Devices) + fields(GroupMembers) if not field.metadata.get("internal")}
    assert {key for key in keys if not key.endswith("_per_s")} <= neutral | set(found)
    return found


def merge(one, other):
    if not isinstance(one, dict) or not isinstance(other, dict):
        return other
    return one | {key: merge(one.get(key), value) for key, value in other.items()}


def in_groups(one, other):
    return {"groups": {"a": {"size": N // 2, "participation": one}, "b": {"participation": other}}}


def list_combinations(folder):
    """Yield a name, the changes to the scenario, and whether the estimate must be without a mark."""
    kinds, modifiers, whole = sorted(processes.get_catalog()), list_modifiers(), partial(describe_process, folder)
    half = partial(whole, count=N // 2)
    for kind in kinds:
        yield kind, {"participation": whole(kind)}, kind in TRUSTED
    for one, other in combinations_with_replacement(kinds, 2):
        yield f"{one} beside {other}", in_groups(half(one), half(other)), one in TRUSTED and other in TRUSTED
        both = {"kind": "all_of", "processes": [whole(one, rate=0.5), whole(other, rate=0.5)]}
        yield f"{one} and {other}", {"participation": both}, False
    for kind, (name, changes) in product(kinds, modifiers.items()):
        is_trusted = kind in TRUSTED and name in ("joins_at", "leaves_at", "crash", "deadline_s", "jitter", "late")
        yield f"{kind}, {name}", merge({"participation": whole(kind)}, changes), is_trusted
        groups = in_groups(half(kind) | changes.get("participation", {}), half("uniform"))
        yield f"{kind} in a group, {name}", merge(groups, changes | {"participation": "full"}), is_trusted
    bases = {
        "bernoulli": {"participation": whole("bernoulli", rate=0.4)},
        "uniform groups": {"participation": {"kind": "full"}} | in_groups(half("uniform"), half("uniform")),
    }
    for (name, base), (one, other) in product(bases.items(), combinations(modifiers, 2)):
        if one.split()[0] != other.split()[0]:
            yield f"{name}, {one}, {other}", merge(merge(base, modifiers[one]), modifiers[other]), False


def find_misses(ratios):
    return {key: round(ratio, 2) for key, ratio in ratios.items() if not 0.67 <= ratio <= 1.5}


@pytest.mark.slow
@pytest.mark.parametrize(
    "count", [24, pytest.param(None, marks=[pytest.mark.full, pytest.mark.timeout(3600)])], ids=["sample", "all"]
)
def test_each_pair_is_near_the_truth_or_marked(count, tmp_path):
    cases, data = list(list_combinations(tmp_path)), from_dict(BASE).load_data()
    ratios, marked, rejected = {}, [], []
    chosen = np.random.default_rng(0).permutation(len(cases))[:count]
    for name, changes, is_trusted in (cases[k] for k in chosen):
        try:
            experiment = build_experiment(from_dict(merge(BASE, changes)), data)
        except ScenarioError as error:
            assert not is_trusted, error  # noqa: PT017
            rejected.append(name)
            continue
        found = compare_with_truth(experiment, UPDATES, tmp_path)
        assert len(found) == 8 or not is_trusted, name
        ratios |= {(name, *key): ratio for key, ratio in found.items()}
        marked += [name] * (not found)
    print(f"{len(marked)} of {len(chosen) - len(rejected)} valid combinations are marked")  # noqa: T201
    print(f"{len(ratios)} ratios from {min(ratios.values()):.2f} to {max(ratios.values()):.2f}")  # noqa: T201
    assert not find_misses(ratios)
    assert len(rejected) < len(chosen) / 4


def uniform(size):
    return {"kind": "uniform", "size": size}


BY_SIZE = {"strategy": {"weights": "examples"}, "data": {"partition": {"kind": "dirichlet", "alpha": 0.1}}}
HARD = {
    "unequal groups": in_groups(uniform(2), uniform(8)),
    "unequal weights": in_groups(uniform(5), uniform(5)) | BY_SIZE,
    "unequal weights and faults": in_groups(uniform(7), uniform(7)) | BY_SIZE | {"faults": {"crash": 0.3}},
    "a group beside a shared draw": {
        "participation": uniform(8),
        "groups": {"a": {"size": 20}, "b": {"clients": [39, 3, 22], "participation": "full"}, "c": {}},
    },
    "few sampled from chains": {
        "participation": {"kind": "markov", "probabilities": [0.95] * 20 + [0.35] * 20, "select": {"size": 6}}
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("changes", HARD.values(), ids=HARD)
def test_uneven_fleets_are_near_the_truth(changes, tmp_path):
    ratios = compare_with_truth(build_experiment(from_dict(merge(BASE, changes))), UPDATES, tmp_path)
    assert ratios
    assert not find_misses(ratios)


@pytest.mark.slow
def test_the_shipped_fleet_is_near_the_truth(tmp_path):
    experiment = build_experiment(load(Path(__file__).parents[2] / "scenarios" / "fleet.yaml"))
    ratios = compare_with_truth(experiment, create_updates(np.arange(50) < 5), tmp_path)
    assert len(ratios) == 8
    assert not find_misses(ratios)


TOY = {
    "name": "toy",
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": [[float(client)] for client in range(12)]},
    "model": {"name": "point", "init": [0.0]},
    "engine": {"kind": "serial", "nodes": 1},
}
DOUBTFUL = {
    "small cohorts": {"participation": {"kind": "bernoulli", "probabilities": 0.12}, "rounds": 20},
    "aligned cycles": {"participation": {"kind": "cyclic", "probabilities": 0.5, "phase": "turns"}},
    "one of a group": {"groups": {"a": {"size": 6, "participation": uniform(1)}, "b": {}}},
    "random steps": {"devices": {"deadline_s": 1, "late": "partial", "jitter": 0.3}},
    "invitations": {"devices": {"invite": 1.5}},
    "undeclared failures": {
        "data": {"centers": [[0.0], [1.0], [1e19]]},
        "client": {"lr": 1e20},
        "strategy": {"name": "fedavg", "server_lr": 0},
        "on_client_error": "drop",
    },
}


@pytest.mark.parametrize("changes", DOUBTFUL.values(), ids=DOUBTFUL)
def test_a_run_marks_or_omits_what_its_design_does_not_cover(changes, tmp_path):
    run = fedsim.run(merge(TOY, changes), out=tmp_path / "run")
    shows_in_the_rounds = changes in (DOUBTFUL["small cohorts"], DOUBTFUL["undeclared failures"])
    assert ("unreliable" if shows_in_the_rounds else "missing") in run.summary[NAME]
    assert (NAME in (run.folder / "rounds.csv").read_text()) == shows_in_the_rounds


def test_groups_that_take_turns_get_no_guess_but_a_hint_at_the_probe(tmp_path):
    turns = {"kind": "schedule", "cohorts": [[*range(6)], [*range(6, 12)]]}
    run = fedsim.run(TOY, participation=turns, out=tmp_path / "run")
    assert "`probe`" in run.summary[NAME]["missing"]
    assert NAME not in {*run.final, *run.rounds["metric"]}


class Undeclared:
    def __init__(self, world):
        self.probabilities = np.full(world.num_clients, 1 / 3)

    def cohort(self, round):
        return np.random.default_rng(round).permutation(12)[:4]


class Declared(Undeclared):
    sampling_design = SamplingDesign.uniform(4, 12)


class OwnOption(Undeclared):
    sampling_design = "stratified"


class TooFew(Undeclared):
    sampling_design = SamplingDesign.uniform(4, 11)


class Changed(BernoulliProcess):
    def __init__(self, world):
        super().__init__(world.seed, np.full(world.num_clients, 0.9))

    def cohort(self, round):
        return super().cohort(round)[:4]


@pytest.mark.parametrize("plugin", ["Undeclared", "Declared", "OwnOption", "Changed"])
def test_a_plugin_is_trusted_only_with_its_own_declaration(plugin, tmp_path):
    run = fedsim.run(TOY | {"participation": {"kind": f"{__name__}:{plugin}"}}, out=tmp_path / "run")
    section = run.summary[NAME]
    assert ("missing" not in section) == ("uniform" in section.get("assumes", "")) == (plugin == "Declared")


def test_a_design_for_other_clients_is_rejected(tmp_path):
    with pytest.raises(FedsimError, match="sampling_design"):
        fedsim.run(TOY | {"participation": {"kind": f"{__name__}:TooFew"}}, out=tmp_path / "run")


@pytest.mark.parametrize(
    "declare",
    [
        lambda: SamplingDesign.independent(0.5),
        lambda: SamplingDesign.independent([0.5, np.nan]),
        lambda: SamplingDesign.uniform(5, 4),
        lambda: SamplingDesign.of_groups([([0, 1], SamplingDesign.uniform(2, 3))]),
        lambda: SamplingDesign.of_groups([([0, 1], SamplingDesign.uniform(2, 2))] * 2),
    ],
)
def test_an_impossible_design_is_rejected(declare):
    with pytest.raises(ValueError, match="design"):
        declare()
