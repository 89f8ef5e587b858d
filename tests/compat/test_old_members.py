"""Patches, pickles, `import *` and subclasses that were written for release 0.2."""

from __future__ import annotations

import json
import lzma
import pickle
from dataclasses import dataclass, fields, is_dataclass
from pathlib import Path
from unittest import mock

import cloudpickle
import numpy as np
import pytest

import fedsim
from fedsim.compat.tables import PUBLIC_CLASSES, RENAMED
from fedsim.compression import Codec
from fedsim.compression.topk import TopK
from fedsim.core import Rule
from fedsim.optimizers.schedules.cosine import Cosine
from fedsim.strategies.fedavg import FedAvg
from tests.compat.freeze import RELEASES
from tests.compat.surface import resolve
from tests.compat.write_files import TOY

pytestmark = pytest.mark.slow

SMALL = TOY | {"name": "small"}
CODEC = """
from dataclasses import dataclass
import numpy as np
from fedsim.core.uplink import Codec

@dataclass(frozen=True, kw_only=True)
class Half(Codec):
    def {size}(self, size):
        return size
{methods}
"""


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def bits(**keys):
    return fedsim.run(SMALL, **keys).summary["params_sha256"]


@pytest.mark.parametrize(("owner", "autospec"), [(FedAvg, False), (Rule, True)])
def test_a_patch_of_an_old_method_changes_the_run_until_it_is_undone(owner, autospec):
    plain = bits()
    how = {"autospec": True, "return_value": 0.5} if autospec else {"new": lambda self, round: 0.5}
    with mock.patch.object(owner, "server_rate", **how):
        assert bits(out="patched") == bits(strategy__server_lr=0.5) != plain
    assert bits(out="again") == plain


def test_a_patch_may_call_the_original_and_runs_once_through_super(monkeypatch):
    class Old(FedAvg):
        def server_rate(self, round):
            return super().server_rate(round) + 1

    class New(FedAvg):
        def get_server_lr(self, round):
            return super().get_server_lr(round) + 1

    for cls in (FedAvg, Old):
        monkeypatch.setattr(cls, "server_rate", lambda self, round, real=cls.server_rate: 10 * real(self, round))
    assert [cls().get_server_lr(1) for cls in (FedAvg, Old, New)] == [10, 110, 11]
    monkeypatch.undo()
    assert pickle.loads(cloudpickle.dumps(Old))().get_server_lr(1) == 2


def test_patches_of_properties_and_of_methods_with_old_keywords(monkeypatch):
    monkeypatch.setattr(Cosine, "rate", lambda self, first, round: first + round)
    assert Cosine(rounds=5).get_lr(1, 2) == Cosine(rounds=5).get_lr(initial_lr=1, round=2) == 3
    monkeypatch.setattr(resolve("fedsim.core:LocalWork"), "ours", property(lambda self: "patched"))
    current = RENAMED["fedsim.core.local_training"]["LocalTrainingConfig.ours"]
    assert getattr(resolve("fedsim.core:LocalWork")(), current) == "patched"


def test_a_patch_of_an_inherited_client_hook_is_called():
    given = resolve("fedsim.core.client_half:Given")
    plain = bits()
    with mock.patch.object(FedAvg, "begin", lambda self, lane: given(shift=np.ones((len(lane.seen), 1), np.float32))):
        assert bits(out="patched") != plain


def test_a_patch_of_a_current_method_still_works():
    with mock.patch.object(Rule, "get_server_lr", autospec=True, return_value=0.5):
        assert bits(out="patched") == bits(strategy__server_lr=0.5)


def test_every_public_class_with_renamed_members_is_patchable():
    names = json.loads((RELEASES / "0.2" / "surface.json").read_text())["python"]
    classes = {cls for name in names if isinstance(resolve(name), type) for cls in resolve(name).__mro__}
    assert {
        f"{cls.__module__}:{cls.__name__}"
        for cls in classes
        if any(old.startswith(f"{cls.__name__}.") and "(" not in old for old in RENAMED.get(cls.__module__, {}))
    } == PUBLIC_CLASSES


@pytest.mark.parametrize(
    ("size", "code", "compress"),
    [
        ("nbytes", "(self, vector, chance): return self.compress(vector) / 4", "(self, vector): return 2 * vector"),
        ("nbytes", "(self, vector, chance): return self.compress(vector, 2) / 4", "(self, v, k): return k * v"),
        ("nbytes", "(self, vector, chance): return vector / 2", "(self, vector, k): return k * vector"),
        ("count_bytes", "(self, vector): return vector / 4", "(self, vector, rng): return 2 * self.code(vector)"),
        ("count_bytes", "(self, vector, k): return self.compress(vector, k) * 9", "(self, v, rng): return v / 2"),
    ],
)
def test_a_codec_with_both_names_runs_as_its_release_ran_it(size, code, compress):
    Path("both.py").write_text(CODEC.format(size=size, methods=f"    def code{code}\n    def compress{compress}"))
    Path("one.py").write_text(CODEC.format(size="count_bytes", methods="    def compress(s, v, rng): return v / 2"))
    assert bits(uplink={"codec": "./both.py:Half"}) == bits(uplink={"codec": "./one.py:Half"}) != bits()


def test_helpers_survive_inheritance():
    class Helpers:
        def compress(self, vector):
            return vector + 1

    @dataclass(frozen=True, kw_only=True)
    class Mixed(Helpers, TopK):
        def code(self, vector, chance):
            return 2 * self.compress(vector)

    class Child(Mixed):
        def code(self, vector, chance):
            return 3 * self.compress(vector)

    def compress_in_fedsim(cls):
        return eval("codec.compress(1, None)", {"__name__": "fedsim.compression", "codec": object.__new__(cls)})

    assert [compress_in_fedsim(Mixed), compress_in_fedsim(Child)] == [4, 6]


def test_an_ambiguous_subclass_is_reported_and_keeps_the_current_name(caplog):
    class Both(Codec):
        def code(self, vector, chance): ...

        def compress(self, vector, generator): ...

    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert vars(Both)["compress"].__name__ == "compress"


def test_import_star_gives_every_name_of_0_2():
    exported = json.loads((RELEASES / "0.2" / "exported.json").read_text())
    for module, names in (exported | {"fedsim.core.client_half": ["Order", "Given", "ClientHalf"]}).items():
        found = {}
        exec(f"from {module} import *", found)
        assert set(names) <= found.keys(), module


def test_pickled_results_have_all_their_fields():
    """Release 0.2 pickled what `run`, `compare`, `sweep` and `phase` returned. Their folders are gone."""
    results = pickle.loads(lzma.decompress((RELEASES / "0.2" / "results.pickle.xz").read_bytes()))

    def read_every_field(value):
        if is_dataclass(value) and not isinstance(value, type):
            value = [getattr(value, field.name) for field in fields(value)]
        for part in value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ():
            read_every_field(part)

    read_every_field(results)
    comparison = results["comparison"]
    assert comparison.asked.value == comparison.requested_target.value == 0.3
    assert not any(comparison.marks.values())
    assert comparison.table.loc["mifa", "test_accuracy"] > 0
    assert "client.lr" in results["search"].best
    assert len(results["search"].scorer.finished_curves) == 2
    entry = comparison.as_json()["strategies"][0]["rounds_to_target"][0]
    assert entry.keys() == {"round", "censored", "apart", "evaluation_interval"}
