"""Seeded combinations of groups, partial work, faults and held-out clients, against a plain loop on quadratics."""

import numpy as np
import pytest

from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from tests.personal.scenarios import read_global_model, read_metric, run_file

CLIENTS, ROUNDS, LR = 8, 4, 0.1
CENTERS = np.random.default_rng(0).normal(5, 3, CLIENTS)
GROUPS = {"short": slice(0, 4), "long": slice(4, 8)}
RULES = {"fednova": "fednova", "population": {"name": "fedavg", "normalize": "population"}}


def draw_fleet(seed, folder):
    """Return a scenario, and the steps that each client finishes within the deadline."""
    # Without features, only the bias x learns, and client i has the loss (x - center_i)^2.
    zeros = np.zeros((CLIENTS, 1), "float32")
    np.savez(folder / "data.npz", x=zeros, y=CENTERS, client=np.arange(CLIENTS), x_test=zeros, y_test=CENTERS)
    rng = np.random.default_rng(seed)
    speeds = rng.permutation(CLIENTS) + 1.5
    cohorts = [sorted(rng.choice(CLIENTS, 6, replace=False).tolist()) for _ in range(ROUNDS)]
    instant = {"up_bytes_per_s": 1e12, "down_bytes_per_s": 1e12}
    scenario = {
        "name": "fleet",
        "seed": seed,
        "rounds": ROUNDS,
        "data": {"dataset": "npz", "path": str(folder / "data.npz"), "partition": "natural"},
        "model": "linear-regression",
        "client": {"local_steps": 7, "lr": LR},
        "groups": {"short": {"clients": [0, 1, 2, 3], "client": {"local_steps": 4}}, "long": {}},
        "participation": {"kind": "schedule", "cohorts": cohorts},
        "devices": {"deadline_s": 1, "late": "partial", "steps_per_s": speeds.tolist(), **instant},
        "engine": {"kind": "serial", "nodes": 2},
    }
    return scenario, np.minimum(np.repeat([4, 7], 4), speeds.astype(int))


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize(
    ("seed", "fault", "held_out"), [(0, "nan", None), (1, "crash", 0.25), (2, "message_loss", 0.25)]
)
def test_the_model_and_the_groups_participation_equal_the_loop(rule, seed, fault, held_out, tmp_path):
    scenario, steps = draw_fleet(seed, tmp_path)
    scenario |= {"strategy": RULES[rule], "faults": {fault: 0.3}, "on_client_error": "drop"}
    if held_out:
        scenario["evaluate"] = {"held_out": held_out, "clients": "all", "on_training_examples": True}
    experiment = build_experiment(from_dict(scenario))
    trains = ~experiment.population.held_out if held_out else np.ones(CLIENTS, bool)
    x = experiment.trainer.create_initial_model()[-1]
    counts = np.zeros(CLIENTS)
    for round, cohort in enumerate(scenario["participation"]["cohorts"], 1):
        clients = experiment.scenario.faults.remove_failed_clients(seed, round, np.compress(trains[cohort], cohort))
        counts[clients] += 1
        deltas = (1 - (1 - 2 * LR) ** steps[clients]) * (CENTERS[clients] - x)
        if rule == "fednova":
            x += steps[clients].mean() * (deltas / steps[clients]).mean()
        else:
            x += deltas.sum() / trains.sum()

    run = run_file(tmp_path, scenario)
    assert experiment.trainer.layout.flatten(read_global_model(run))[-1] == pytest.approx(x, abs=1e-5)
    for name, members in GROUPS.items():
        size = trains[members].sum()
        assert run.final[f"group_participation.{name}"] == pytest.approx(counts[members].sum() / (ROUNDS * size))
        assert run.summary["groups"][name]["target_weight"] == pytest.approx(size / trains.sum())


def test_a_round_of_gossip_lasts_as_long_as_the_steps_that_were_taken(tmp_path):
    scenario, steps = draw_fleet(0, tmp_path)
    seconds = steps / scenario["devices"]["steps_per_s"]
    expected = np.cumsum([seconds[cohort].max() for cohort in scenario["participation"]["cohorts"]])
    assert read_metric(run_file(tmp_path, scenario | {"strategy": "gossip"}), "virtual_s") == pytest.approx(expected)


def test_groups_with_one_law_draw_different_speeds(tmp_path):
    group = {"size": 4, "devices": {"steps_per_s": {"law": "lognormal", "median": 10, "sigma": 1}}}
    scenario = draw_fleet(0, tmp_path)[0] | {"devices": None, "groups": dict.fromkeys(GROUPS, group)}
    assert len(set(build_experiment(from_dict(scenario)).clock.steps_per_s)) == CLIENTS
