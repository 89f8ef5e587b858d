"""A method's former default, written as a key, is the stored experiment, and today's default is another one.

`test_last_release` resumes such runs to the bits of their release.
"""

import json

import pytest

from fedsim.scenario import from_dict, load, scenario_hash
from fedsim.scenario.migrations.method_defaults import keep_method_defaults
from fedsim.scenario.migrations.stored_run import StoredRun
from tests.compat.write_files import RUNS

KEYS = {
    "plain-gossip": ["strategy.topology=ring", "strategy.correction=none", "strategy.mean_of=all"],
    "idle-peers": ["strategy.mean_of=all"],
    **dict.fromkeys(("unbounded", "unbounded-fedsteer"), ("strategy.cutoff=null",)),
    **dict.fromkeys(("decayed", "decayed-mimic", "decayed-ace"), ("memory.of=update",)),
    "server-adam": ["strategy.server_lr=1"],
    "client-adam": ["client.lr=0.1"],
}


def test_the_keys_restore_each_stored_hash(unpack):
    project = unpack("0.12")
    for name, keys in KEYS.items():
        folder = project / "runs" / name
        stored = json.loads((folder / ".run.json").read_text())["scenario_hash"]
        written = RUNS["0.12"][name] | {"name": name}
        assert scenario_hash(load(folder / "scenario.yaml")) == stored, name
        assert scenario_hash(from_dict(written, keys)) == stored, name
        assert scenario_hash(from_dict(written)) != stored, name


@pytest.mark.parametrize(
    ("name", "former_hash"),
    [
        ("unbounded-fedavg", "fb59bb890c1165714a830c2846eb8e9e5f9761a1f122b995a9de381d206794d6"),
        ("unbounded-fedvarp", "5b5f21c2237f6375ba8aec0f06c7eddc2b5942b9b07cc7e24bc21c1b50aa4f87"),
    ],
)
def test_a_cutoff_enters_the_hash_only_if_the_rule_divides_by_the_estimate(name, former_hash, unpack):
    """The stored runs do not divide. `former_hash` is what release 0.12 computes if they do."""
    written = RUNS["0.12"][name] | {"name": name}
    stored = json.loads((unpack("0.12") / "runs" / name / ".run.json").read_text())["scenario_hash"]
    assert scenario_hash(from_dict(written)) == stored
    divides = "strategy.normalise=inverse_probability"
    assert scenario_hash(from_dict(written, [divides, "strategy.cutoff=null"])) == former_hash
    assert scenario_hash(from_dict(written, [divides])) != former_hash


@pytest.mark.parametrize(("base", "of"), [("FedStale", "update"), ("FedVARP", None), ("Rule[Any]", None)])
def test_a_plugin_keeps_the_default_of_its_base_class(base, of, tmp_path):
    (tmp_path / "mine.py").write_text(f"class Mine({base}):\n    pass\n")
    scenario = {"strategy": {"name": "./mine.py:Mine"}, "client": {"lr_decay": 0.9}, "memory": {"of": None}}
    inputs = [{"key": ["strategy", "name"], "path": str(tmp_path / "mine.py")}]
    keep_method_defaults(scenario, StoredRun(tmp_path, {"inputs": inputs}))
    assert scenario["memory"]["of"] == of
