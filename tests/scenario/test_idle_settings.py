"""A share that rounds to no client, or a round after the end, gets a warning with its key."""

import pytest

from fedsim.scenario import find_warnings, from_dict

BASE = {"name": "idle", "rounds": 10, "data": {"dataset": "digits", "clients": 10}, "model": {"name": "mlp"}}
GROUP = "participation={kind: groups, groups: [{size: 8, process: full}, {%s}]}"
TWO = "{law: two_level, share: @, high: 1, low: 0.5}"
GOSSIP = "strategy={name: gossip, asynchronous: {%s}}"


@pytest.mark.parametrize(
    ("key", "setting", "idle", "effective"),
    [
        ("attack.rounds", "attack={kind: sign_flip, share: 0.5, rounds: [@, 20]}", 11, 10),
        ("data.partition.share", "data.partition={kind: label_noise, rate: 0.5, share: @}", 0.04, 0.1),
        ("data.partition.share", "data.partition={kind: label_swap, labels: [1, 7], share: @}", 0.04, 0),
        ("participation.probabilities.share", f"participation={{kind: bernoulli, probabilities: {TWO}}}", 0.96, 0.9),
        ("devices.steps_per_s.share", f"devices.steps_per_s={TWO}", 0.01, 0.1),
        (
            "participation.groups.1.process.probabilities.share",
            GROUP % f"process: {{kind: bernoulli, probabilities: {TWO}}}",
            0.2,
            0.3,
        ),
        ("participation.groups.1.joins_at", GROUP % "process: full, joins_at: @", 11, 10),
        ("participation.groups.1.leaves_at", GROUP % "process: full, leaves_at: @", 11, 10),
        (
            "participation.modulate.period",
            "participation={kind: bernoulli, probabilities: 0.5, modulate: {kind: staircase, period: @}}",
            19,
            18,
        ),
        ("client.schedule.every", "client.schedule={kind: step, every: @}", 10, 9),
        ("client.schedule.every", "client={local_steps: 3, schedule: {kind: step, by: step, every: @}}", 3, 2),
        ("strategy.server_optimizer.period", "strategy.server_optimizer={kind: amplify, factor: 2, period: @}", 11, 10),
        ("strategy.period", "strategy={name: amplified_scaffold, period: @}", 11, 10),
        ("strategy.after", "strategy={name: clustered, clusters: 2, after: @}", 10, 9),
        ("strategy.asynchronous.interval", GOSSIP % "interval: [@, 20]", 11, 10),
        ("strategy.asynchronous.delay.ticks", GOSSIP % "delay: {kind: constant, ticks: @}", 10, 9),
    ],
)
def test_only_the_idle_value_is_named(key, setting, idle, effective):
    def list_keys(value):
        return [warning.key for warning in find_warnings(from_dict(BASE, [setting.replace("@", str(value))]))]

    assert (list_keys(idle), list_keys(effective)) == ([key], [])


def test_exactly_the_held_out_attackers_are_named():
    held_out = BASE | {"evaluate": {"clients": "all", "held_out": 0.3}}
    scenarios = [from_dict(held_out | {"attack": {"kind": "sign_flip", "clients": [i]}}) for i in range(10)]
    assert [warning.key for scenario in scenarios for warning in find_warnings(scenario)] == ["attack.clients"] * 3
