"""Values that a scenario takes from its base file, from an earlier override or from a reference."""

import json

import numpy as np
import pytest

from fedsim.scenario import find_warnings, from_dict, to_mapping

BASE = {
    "name": "inherited",
    "rounds": 2,
    "engine": {"kind": "serial"},
    "data": {"dataset": "synthetic", "clients": 4},
    "model": "linear",
    "client": {"local_steps": 1},
}


@pytest.mark.parametrize(
    ("y", "kind"),
    [(np.arange(80) / 7, "iid"), (np.ones((80, 4), int), "iid"), (np.arange(80.0)[:, None] % 3, "dirichlet")],
)
def test_an_inherited_partition_by_labels_needs_labels(y, kind, tmp_path):
    np.savez(tmp_path / "own.npz", x=np.ones((80, 4), "float32"), y=y)
    base = BASE | {"data": {"dataset": "digits", "clients": 4, "partition": {"kind": "dirichlet", "alpha": 0.5}}}
    (tmp_path / "base.yaml").write_text(json.dumps(base))
    extended = {"extends": "base.yaml", "data": {"dataset": "npz", "path": "own.npz", "clients": 4}}
    for mapping, options in ((extended, []), (base, ["data.dataset=npz", "data.path=own.npz"])):
        scenario = from_dict(mapping, options, folder=str(tmp_path))
        assert (scenario.data.partition.kind, scenario.load_data().num_clients) == (kind, 4)
        assert ("data.partition" in [warning.key for warning in find_warnings(scenario)]) == (kind == "iid")


@pytest.mark.parametrize(
    ("options", "joined"),
    [
        (["strategy=fedavg", "strategy={server_lr: 0.5}"], "strategy={name: fedavg, server_lr: 0.5}"),
        (["strategy={name: mifa}", "strategy={server_lr: 0.5}"], "strategy={name: mifa, server_lr: 0.5}"),
        (
            ["engine=processes", "engine={hosts: 2}", "engine={nodes: 2}"],
            "engine={kind: processes, hosts: 2, nodes: 2}",
        ),
    ],
)
def test_a_second_override_adds_options_to_the_choice_of_the_first(options, joined):
    base = BASE | {"strategy": "fedstale"}
    assert from_dict(base, options) == from_dict(base, [joined])
    assert not list(find_warnings(from_dict(base, options)))


def test_a_second_choice_replaces_the_first_with_its_options():
    options = ["strategy={name: mifa, server_lr: 0.5}", "strategy={name: fedvarp}"]
    assert from_dict(BASE, options) == from_dict(BASE, options[1:])


def save(server, test, file="model-${rounds}", every=1, until: int | str = "never"):
    return {}


def test_an_option_whose_default_is_text_keeps_a_template():
    hook = {"name": f"{__name__}:save"} | dict.fromkeys(["file", "every", "until"], "${rounds}")
    (loaded,) = to_mapping(from_dict(BASE | {"evaluate": {"hooks": [hook]}}))["evaluate"]["hooks"]
    assert (loaded["file"], loaded["every"], loaded["until"]) == ("${rounds}", 2, 2)
