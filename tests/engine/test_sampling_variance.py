"""`sampling_variance` against the exact variance, and what a run says when it has no estimate."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import combinations, product
from math import comb, prod

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.core import Cohort, EnvironmentInfo, LinearSum, Population, Reply, Rule, ScenarioError
from fedsim.core.aggregation_requests import DELTA, ClientBatchVectors
from fedsim.metrics import Metric, register
from fedsim.metrics.registry import load_builtin_metrics
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.sampling_design import SamplingDesign, get_design, thin
from fedsim.server.strategy import RuleStrategy
from fedsim.server.variance_plan import plan_estimate
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.fedvarp import FedVARP
from fedsim.strategies.mifa import MIFA

NAME = "sampling_variance"
N, SIZE = 5, 3
P = np.array([0.2, 0.9, 0.5, 0.35, 0.7])
CENTERS = np.random.default_rng(0).normal(size=(N, SIZE)) + 1.0
TOY = {
    "name": "toy",
    "rounds": 8,
    "data": {"dataset": "quadratic", "centers": CENTERS.tolist()},
    "model": {"name": "point", "init": [0.0] * SIZE},
    "client": {"lr": 0.1, "local_steps": 2},
    "participation": {"kind": "bernoulli", "probabilities": P.tolist()},
    "engine": {"kind": "serial"},
}
README = {
    "name": "readme",
    "rounds": 100,
    "data": {"dataset": "digits", "clients": 100, "partition": {"kind": "dirichlet", "alpha": 0.1}},
    "model": {"name": "linear"},
    "client": {"local_steps": 5, "batch_size": 16, "lr": 0.2},
    "participation": {
        "kind": "bernoulli",
        "probabilities": {"law": "label_dirichlet", "alpha": 0.1, "mean": 0.1, "min": 0.02},
    },
    "engine": {"kind": "serial"},
}


@dataclass(frozen=True, kw_only=True)
class TwoSums(Rule):
    """A user's rule whose update needs two sums, and whose weights change with the round."""

    stores_updates = True

    def start(self, params, population):
        return ()

    def ask(self, state, cohort):
        weights = (1.0 + cohort.clients) / cohort.round
        return {"new": LinearSum(weights), "old": LinearSum(0 * weights, np.ones(len(cohort)))}

    def step(self, state, cohort, sums):
        return state, sums["new"] - 0.3 * sums["old"]


class Server:
    """A rule on quadratic clients after a few rounds, from where any cohort can be tried."""

    def __init__(self, rule, participation, p, *, held_out=None, rates=None):
        weights = np.ones(N) if rule.weights == "uniform" else np.arange(1.0, N + 1)
        weights = weights if held_out is None else weights * ~held_out
        population = Population(np.ones(N, np.int64), weights / weights.sum(), p, held_out=held_out)
        params = np.zeros(SIZE, np.float32)
        design = participation
        if isinstance(participation, Uniform):
            design = replace(SamplingDesign.uniform(participation.size, N), probabilities=p)
        elif not isinstance(participation, SamplingDesign):
            design = SamplingDesign.independent(p)
        step = plan_estimate(rule, params, population, design, Cohort(1, np.zeros(0, np.int64)))
        self.strategy = RuleStrategy(rule, population, lambda _: self.invited, 1, steps=[step], learning_rates=rates)
        self.strategy.initialize_state(params)
        self.stored = {}
        self.allowed = population.training_clients
        for self.round, clients in enumerate(([0, 1], [1, 2, 4], [0, 4]), start=1):
            self.stored |= self._train(clients, clients)[1]
        self.round += 1

    def _train(self, invited, replied):
        self.invited, clients = (np.intersect1d(part, self.allowed).astype(np.int64) for part in (invited, replied))
        deltas = (0.3 * (CENTERS[clients] - self.strategy.state.params)).astype(np.float32)
        known = np.flatnonzero([client in self.stored for client in clients])
        rows = np.array([self.stored[client] for client in clients[known]], np.float32).reshape(-1, SIZE)
        positions = {"cohort": self.invited.searchsorted(clients), "all memories": clients}
        batch = ClientBatchVectors(positions, {DELTA: deltas}, {DELTA: (known, rows)}, lambda _: deltas, clients)
        replies = []
        for task in self.strategy.build_node_training_tasks(self.round).values():
            sums = {}
            for name, request in task.sums.items():
                total = request.add_client_batch(None, batch)
                for client in self.stored.keys() - set(clients) if request.over != "cohort" else ():
                    ids = np.array([client])
                    total = request.add_absent_clients_stored_vectors(total, ids, ids, self.stored[client][None])
                sums[name] = request.build_node_reply(total, SIZE)
            replies.append(Reply(0, self.round, clients, sums))
        return self.strategy.step(self.round, replies), dict(zip(clients, deltas, strict=True))

    def compare(self, cases):
        """Return the expected estimate and the exact variance, over (chance, invited, replied)."""
        state, chances, updates, estimates = self.strategy.state, [], [], []
        for chance, invited, replied in cases:
            self.strategy.state = state
            result, _ = self._train(invited, replied)
            chances.append(chance)
            updates.append(np.zeros(SIZE) if result.update is None else result.update)
            estimates.append(result.reports[NAME].value)
        chances, updates = np.array(chances), np.array(updates)
        assert chances.sum() == pytest.approx(1)
        return chances @ estimates, chances @ ((updates - chances @ updates) ** 2).sum(axis=1)


def list_subsets(clients, p):
    for present in product([False, True], repeat=len(clients)):
        yield prod(np.where(present, p, 1 - p)), np.array(clients, np.int64)[list(present)]


def list_uniform(size, success=1.0):
    for invited in combinations(range(N), size):
        for chance, replied in list_subsets(invited, success):
            if chance:
                yield chance / comb(N, size), invited, replied


FIXED = {
    "population": FedAvg(normalise="population", weights="examples"),
    "inverse": FedAvg(normalise="inverse_probability"),
    "fedau": FedAU(),
    "fedstale": FedStale(weights="examples"),
    "auto": FedStale(beta="auto"),
    "per_client": FedStale(beta="per_client"),
    "fedvarp": FedVARP(normalise="inverse_probability"),
    "mifa": MIFA(),
    "own": TwoSums(),
}
HELD_OUT = np.arange(N) == 3


@pytest.mark.parametrize("rule", FIXED.values(), ids=FIXED)
@pytest.mark.parametrize("options", [{}, {"held_out": HELD_OUT}, {"rates": lambda round: 1 / round}], ids=list)
def test_fixed_coefficients_are_unbiased_for_independent_clients(rule, options):
    server = Server(rule, Bernoulli(probabilities=tuple(P)), P, **options)
    expected, exact = server.compare((chance, clients, clients) for chance, clients in list_subsets(range(N), P))
    assert expected == pytest.approx(exact, rel=1e-9)
    assert exact > 1e-4


@pytest.mark.parametrize("rule", FIXED.values(), ids=FIXED)
@pytest.mark.parametrize(("size", "success", "held_out"), [(2, 1.0, None), (3, 0.7, None), (2, 1.0, HELD_OUT)])
def test_fixed_coefficients_are_unbiased_for_uniform_cohorts(rule, size, success, held_out):
    server = Server(rule, Uniform(size=size), np.full(N, success * size / N), held_out=held_out)
    expected, exact = server.compare(list_uniform(size, success))
    assert expected == pytest.approx(exact, rel=1e-9)


@pytest.mark.parametrize("rule", [FedAvg(), FedVARP()], ids=["fedavg", "fedvarp"])
@pytest.mark.parametrize("size", [2, 4])
def test_an_unweighted_mean_is_unbiased_for_uniform_cohorts(rule, size):
    expected, exact = Server(rule, Uniform(size=size), np.full(N, size / N)).compare(list_uniform(size))
    assert expected == pytest.approx(exact, rel=1e-9)


@pytest.mark.parametrize(("invited", "clients"), [([0, 2, 3], [0, 2, 3]), ([0, 1, 2, 3], [0, 3])])
def test_a_weighted_mean_gets_the_jackknife_also_if_only_two_reply(invited, clients):
    server = Server(FedAvg(weights="examples"), Bernoulli(probabilities=tuple(P)), P)
    result, deltas = server._train(invited, clients)
    z, w, m = np.array([*deltas.values()], np.float64), 1.0 + np.array(clients), len(clients)
    without = np.array([np.average(np.delete(z, k, 0), 0, np.delete(w, k)) for k in range(m)])
    squares = ((without - np.average(z, 0, w)) ** 2).sum(axis=1)
    assert result.reports[NAME].value == pytest.approx((m - 1) / m * (1 - P[clients]) @ squares)


STRATIFIED = SamplingDesign.of_groups(
    [([0, 2, 3], SamplingDesign.uniform(2, 3)), ([1, 4], SamplingDesign.independent([1.0, 0.6]))]
)


@pytest.mark.parametrize("rule", FIXED.values(), ids=FIXED)
def test_fixed_coefficients_are_unbiased_for_groups_whose_clients_fail(rule):
    cases = [
        (chance * share / 3, invited, replied)
        for drawn in combinations([0, 2, 3], 2)
        for share, invited in ((0.4, [*drawn, 1]), (0.6, [*drawn, 1, 4]))
        for chance, replied in list_subsets(invited, 0.7)
    ]
    design = thin(STRATIFIED, 0.7)
    expected, exact = Server(rule, design, design.probabilities).compare(cases)
    assert expected == pytest.approx(exact, rel=1e-9)


@pytest.mark.parametrize("rule", [FedAvg(), FedVARP()], ids=["fedavg", "fedvarp"])
def test_an_unweighted_mean_is_unbiased_for_groups_of_fixed_sizes(rule):
    design = SamplingDesign.of_groups(
        [([0, 2, 3, 4], SamplingDesign.uniform(2, 4)), ([1], SamplingDesign.uniform(1, 1))]
    )
    cases = [(1 / 6, [*drawn, 1], [*drawn, 1]) for drawn in combinations([0, 2, 3, 4], 2)]
    expected, exact = Server(rule, design, design.probabilities).compare(cases)
    assert expected == pytest.approx(exact, rel=1e-9)


@pytest.mark.parametrize("clients", [[0, 1, 3, 4], [0, 1, 4]])
def test_a_weighted_mean_gets_the_stratified_jackknife_also_if_a_drawn_client_is_absent(clients):
    result, deltas = Server(FedAvg(weights="examples"), STRATIFIED, STRATIFIED.probabilities)._train(clients, clients)
    z, m = np.array([*deltas.values()], np.float64), len(clients)

    def measure_shift(factors):
        weights = [(1 + client) * factors.get(client, 1) for client in clients]
        return ((np.average(z, 0, weights) - result.update) ** 2).sum()

    drawn = (1 - 2 / 3) / 2 * (measure_shift({0: 0, 3: 2}) + measure_shift({0: 2, 3: 0}))
    assert result.reports[NAME].value == pytest.approx(drawn + (m - 1) / m * 0.4 * measure_shift({4: 0}))


def sample_rounds(rule, participation, success=1.0, rounds=600, **options):
    """Return the estimates of many rounds and the true variance, for 40 clients whose updates never change."""
    rng = np.random.default_rng(0)
    deltas = (rng.normal(size=(40, 30)) + 1).astype(np.float32)
    sizes = np.geomspace(1, 100, 40) if options.pop("graded", True) else np.repeat([100.0, 1.0], [4, 36])
    weights = sizes if rule.weights == "examples" else np.ones(40)
    process = participation.process(EnvironmentInfo(seed=0, num_clients=40))
    p = None if process.probabilities is None else success * process.probabilities
    population, params = Population(np.ones(40, np.int64), weights / weights.sum(), p), np.zeros(30, np.float32)
    step = plan_estimate(
        rule, params, population, thin(get_design(process), success), Cohort(1, np.zeros(0, np.int64)), **options
    )
    strategy = RuleStrategy(rule, population, process.cohort, 1, steps=[step])
    strategy.initialize_state(params)
    estimates, updates = [], []
    for round in range(1, rounds + 1):
        invited = process.cohort(round)
        positions = np.flatnonzero(rng.random(len(invited)) < success)
        clients = invited[positions]
        batch = ClientBatchVectors({"cohort": positions}, {DELTA: deltas[clients]}, {}, None, clients)
        replies = []
        for task in strategy.build_node_training_tasks(round).values():
            sums = {
                name: one.build_node_reply(one.add_client_batch(None, batch), 30) for name, one in task.sums.items()
            }
            replies.append(Reply(0, round, clients, sums))
        result = strategy.step(round, replies)
        if NAME in result.reports:
            estimates.append(result.reports[NAME].value)
            updates.append(np.zeros(30) if result.update is None else result.update)
    return estimates, np.var(updates, axis=0).sum()


FIVE = ClientSelection(size=5)
COHORTS = {
    "uniform": Uniform(size=5),
    "independent": Bernoulli(probabilities=0.25),
    "selected": Bernoulli(probabilities=0.8, select=FIVE),
    "selected from unequal": Bernoulli(probabilities=tuple(np.linspace(0.9, 0.1, 40)), select=FIVE),
    "selected from few": Bernoulli(probabilities=0.12, select=FIVE),
}
WEIGHTED = {
    "mean": (FedAvg(weights="examples"), True),
    "mean with four giants": (FedAvg(weights="examples"), False),
    "sum": (FedAvg(normalise="population"), True),
    "weighted sum": (FIXED["population"], True),
}


@pytest.mark.slow
@pytest.mark.parametrize("success", [pytest.param(1.0, marks=pytest.mark.full), 0.7])
@pytest.mark.parametrize(
    "cohorts", [pytest.param(name, marks=() if name == "selected" else pytest.mark.full) for name in COHORTS]
)
@pytest.mark.parametrize(("rule", "graded"), WEIGHTED.values(), ids=WEIGHTED)
def test_the_mean_over_cohorts_is_near_the_truth_for_sizes_that_differ_a_hundredfold(rule, graded, cohorts, success):
    estimates, truth = sample_rounds(rule, COHORTS[cohorts], success, graded=graded)
    assert 0.75 < np.mean(estimates) / truth < 1.33


def test_a_selected_cohort_gives_a_sum_the_variance_of_the_equal_mean():
    rules = FedAvg(), FedAvg(normalise="population")
    mean, total = (np.mean(sample_rounds(rule, COHORTS["selected"], rounds=30)[0]) for rule in rules)
    assert total * (40 / 5) ** 2 == pytest.approx(mean, rel=0.05)


@pytest.mark.parametrize(
    ("participation", "is_missing"),
    [
        ({"kind": "markov", "probabilities": 0.8}, False),
        ({"kind": "bernoulli", "probabilities": 0.7, "modulate": {"kind": "sine"}}, True),
        ({"kind": "all_of", "processes": [{"kind": "full"}, {"kind": "outage"}]}, True),
    ],
)
def test_correlated_absences_have_no_estimate(participation, is_missing, tmp_path):
    run = fedsim.run(TOY | {"participation": participation}, out=tmp_path / "run")
    assert ("missing" in run.summary[NAME]) == is_missing


def read(run):
    return read_rounds_csv(run.folder).set_index("round")


def test_worker_processes_give_the_same_bits(two_hosts, tmp_path):
    scenario = README | {"rounds": 6, "strategy": {"name": "fedvarp"}, "faults": {"crash": 0.2}}
    scenario |= {"on_client_error": "drop", "client": README["client"] | {"schedule": {"kind": "inverse_sqrt"}}}
    serial, parallel = (
        read(fedsim.run(scenario | {"engine": engine | {"nodes": 4}}, out=tmp_path / engine["kind"]))[NAME]
        for engine in ({"kind": "serial"}, two_hosts)
    )
    assert serial.tolist() == parallel.tolist()
    assert serial.min() > 0


def test_empty_and_single_rounds(tmp_path):
    scenario = TOY | {"rounds": 20, "participation": {"kind": "bernoulli", "probabilities": 0.25}}
    fixed = fedsim.run(scenario, strategy={"name": "fedavg", "normalise": "population"}, out=tmp_path / "fixed")
    sizes = read(fixed)["cohort_size"]
    assert {0, 1, 2} <= {*sizes}
    assert (read(fixed)[NAME] > 0).tolist() == (sizes > 0).tolist()
    assert read(fixed)[NAME].notna().all()
    assert read(fedsim.run(scenario, out=tmp_path / "mean"))[NAME].notna().tolist() == (sizes > 1).tolist()


def test_the_servers_rate_and_noise_are_left_out(tmp_path):
    def first(name, **changes):
        scenario = TOY | {"rounds": 1, "participation": {"kind": "uniform", "size": 3}} | changes
        return read(fedsim.run(scenario, out=tmp_path / name))[NAME].item()

    plain = first("plain")
    assert first("rate", strategy={"name": "fedavg", "server_lr": 3.0}) == plain > 0
    assert first("noise", privacy={"kind": "central", "clip": 100.0, "noise": 1.0}) == plain
    assert first("select", participation={"kind": "full", "select": {"size": 3}}) > 0
    assert first("full", participation={"kind": "full"}) == 0


def test_the_estimate_describes_the_updates_that_the_server_receives(tmp_path):
    scenario = TOY | {"participation": {"kind": "uniform", "size": 3}, "uplink": {"codec": "topk", "k": 1}}
    rows = read(fedsim.run(scenario, out=tmp_path / "run"))
    assert rows[NAME].tolist() == pytest.approx(((1 - 3 / N) / 2 * rows["update_variance"]).tolist())


MISSING = {
    "median": ({"strategy": {"name": "median"}}, "weighted sum"),
    "fedar": ({"strategy": {"name": "fedar"}}, "other participants"),
    "fednova": (
        README | {"rounds": 1, "strategy": {"name": "fednova"}, "client": {"local_epochs": 1, "batch_size": 4}},
        "other participants",
    ),
    "partial fednova": (
        {"strategy": "fednova", "devices": {"deadline_s": 1, "late": "partial", "steps_per_s": [1.5, 9, 9, 1.5, 9]}},
        "other participants",
    ),
    "one": ({"participation": {"kind": "uniform", "size": 1}}, "one client"),
    "off": ({"evaluate": {"update_variance": False}}, "update_variance"),
    "buffered": ({"server": {"kind": "buffered", "buffer": 2, "concurrency": 3}}, "buffered"),
    "clusters": (README | {"rounds": 1, "strategy": {"name": "ifca", "clusters": 2}}, "cluster"),
    "gossip": ({"strategy": {"name": "gossip", "topology": {"kind": "ring"}}}, "consensus"),
}


@pytest.mark.parametrize(("changes", "reason"), MISSING.values(), ids=MISSING)
@pytest.mark.slow
def test_without_an_estimate_the_summary_gives_the_reason(changes, reason, tmp_path):
    run = fedsim.run(TOY | changes, out=tmp_path / "run")
    assert reason in run.summary[NAME]["missing"]
    assert NAME not in set(run.rounds["metric"])


def test_a_stop_condition_on_a_missing_estimate_is_rejected(tmp_path):
    with pytest.raises(ScenarioError, match=r"stop\.metric"):
        fedsim.run(TOY | {"strategy": {"name": "median"}, "stop": {"metric": NAME, "patience": 2}}, out=tmp_path / "r")


@pytest.mark.parametrize("name", ["fedvarp", "fedau"])
@pytest.mark.slow
def test_a_resumed_run_continues_its_observed_rates(name, tmp_path):
    selected = {"kind": "bernoulli", "probabilities": [0.9, 0.8, 0.9, 0.8, 0.9], "select": {"size": 2}}
    scenario = TOY | {"participation": selected, "strategy": {"name": name}, "checkpoint": {"every": 4}}
    whole = fedsim.run(scenario, out=tmp_path / "whole")
    fedsim.run(scenario, rounds=4, out=tmp_path / "parts")
    resumed = fedsim.resume(tmp_path / "parts", rounds=8)
    assert read(resumed)[NAME].tolist() == read(whole)[NAME].tolist()
    assert resumed.summary[NAME] == whole.summary[NAME]


@dataclass(frozen=True, kw_only=True)
class Reporting(TwoSums):
    def step(self, state, cohort, sums):
        metrics = {NAME: -float(cohort.round)} if cohort.round % 3 == 2 else {}
        return *super().step(state, cohort, sums), metrics


@pytest.mark.slow
def test_a_rules_own_metric_of_that_name_wins_also_after_a_resume(tmp_path):
    scenario = TOY | {"checkpoint": {"every": 3}, "evaluate": {"every": 1}}
    fedsim.run(scenario, strategy=Reporting(), rounds=3, out=tmp_path / "run")
    run = fedsim.resume(tmp_path / "run", rounds=8)
    assert read(run)[NAME].dropna().to_dict() == {2: -2.0, 5: -5.0, 8: -8.0}
    assert run.final[NAME] == -8.0
    assert NAME not in run.summary


def test_a_hooks_own_metric_of_that_name_wins(tmp_path):
    (tmp_path / "hook.py").write_text(f"def score(server, test):\n    return {{'{NAME}': -1.0}}\n")
    evaluate = {"every": 4, "hooks": [{"name": f"{tmp_path}/hook.py:score"}]}
    run = fedsim.run(TOY | {"evaluate": evaluate}, out=tmp_path / "run")
    assert run.rounds.query(f"metric == '{NAME}'")["value"].tolist() == [-1.0] * 3


def test_a_registered_metric_of_that_name_wins(tmp_path):
    try:
        register(Metric(NAME, "1", "mine", of=lambda round: -1.0))
        run = fedsim.run(TOY, out=tmp_path / "run")
    finally:
        load_builtin_metrics()
    assert read(run)[NAME].tolist() == [-1.0] * 8
    assert NAME not in run.summary
