"""Programs that were written against release 0.1 work, and the alias table does what it says."""

from __future__ import annotations

import inspect
import os
import pkgutil
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.compat.descriptors import MethodAlias
from fedsim.compat.tables import MOVED, RENAMED
from fedsim.core import Cohort, Population, Reply
from fedsim.metrics import Metric
from fedsim.plugins.extension_point import PluginConfig
from fedsim.scenario import from_dict
from tests.compat.freeze import RELEASES
from tests.compat.surface import resolve
from tests.compat.write_files import TOY

ROOT = Path(__file__).parents[2]
OLD_IMPORTS = ROOT / "fedsim" / "old_imports"
SMALL = TOY | {"name": "small"}
OLD_CORRECTION = """
from dataclasses import dataclass
import numpy as np
from fedsim.core import Correction, Order
from fedsim.core.client_half import Given

@dataclass(frozen=True, kw_only=True)
class Pull(Correction):
    def start(self, params, population):
        return ()

    def order(self, state, cohort):
        return Order(pull=0.5)

    def begin(self, lane):
        return Given(shift=np.full((len(lane.seen), len(lane.params)), lane.rate, np.float32))

    def step(self, state, cohort, sums, update):
        return state, update
"""


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def python(code: str, *path: Path) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path))}
    return subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)


def unwrap(member: Any) -> Any:
    member = member.fget if isinstance(member, property) else member
    return inspect.unwrap(member) if inspect.isfunction(member) else member


@pytest.mark.slow
def test_every_entry_of_the_alias_table_leads_somewhere() -> None:
    def find(reference: str) -> Any:
        module, _, name = reference.partition(":")
        owner, _, member = name.partition(".")
        found = resolve(f"{module}:{owner}")
        return getattr(found, member) if member else found

    for old, new in MOVED.items():
        if not isinstance(find(old), ModuleType) or ":" not in old:  # Callable modules have a test of their own.
            assert find(old) is find(new), old
    for module, names in RENAMED.items():
        for old, new in names.items():
            owner, dot, _ = old.rpartition(".")
            if old.endswith(")"):
                assert new in inspect.signature(find(f"{module}:{old.partition('(')[0]}")).parameters, (module, old)
            elif dot and not hasattr(find(f"{module}:{owner}"), new):
                sources = (inspect.getsource(cls) for cls in find(f"{module}:{owner}").__mro__[:-1])
                assert any(re.search(rf"self\.{new}\b|^    {new}: ", text, re.M) for text in sources), (module, old)
            elif not isinstance(find(f"{module}:{old}"), ModuleType):
                assert unwrap(find(f"{module}:{old}")) == unwrap(find(f"{module}:{owner}{dot}{new}")), (module, old)


def test_no_built_in_class_uses_the_old_name_of_a_member() -> None:
    """Such a member would silently override the renamed one."""
    for module in pkgutil.walk_packages(fedsim.__path__, "fedsim."):
        if not module.name.endswith("__main__"):
            import_module(module.name)

    def list_built_in_classes(cls: type) -> list[type]:
        below = [found for subclass in cls.__subclasses__() for found in list_built_in_classes(subclass)]
        return [cls, *below] if cls.__module__.startswith("fedsim.") and not issubclass(cls, PluginConfig) else []

    def is_alias(member: Any, old: str) -> bool:
        return isinstance(member, MethodAlias) or getattr(unwrap(member), "__name__", old) != old

    clashes = [
        f"{cls.__module__}:{cls.__name__}.{member}"
        for module, names in RENAMED.items()
        for owner, dot, member in (old.partition(".") for old in names if not old.endswith(")"))
        if dot
        for cls in list_built_in_classes(resolve(f"{module}:{owner}"))
        if not is_alias(inspect.getattr_static(cls, member), member) or member in inspect.get_annotations(cls)
    ]
    assert clashes == []


@pytest.mark.parametrize("path", [OLD_IMPORTS, ROOT], ids=["installed", "checkout"])
@pytest.mark.slow
def test_the_old_packages_import_with_a_warning_before_fedsim_is_imported(path: Path) -> None:
    done = python(
        "from strategies.fedavg import FedAvg\nfrom strategies.topology import Ring\nimport clients\n"
        "import fedsim.strategies.fedavg, fedsim.clients\n"
        "assert FedAvg is fedsim.strategies.fedavg.FedAvg and clients is fedsim.clients",
        path,
    )
    assert done.returncode == 0, done.stderr
    # Python shows a DeprecationWarning only if it points at the main program.
    assert done.stderr.count("DeprecationWarning") == 2


@pytest.mark.parametrize("file", ["clients/__init__.py", "clients/mine.py", "clients.py"])
def test_a_users_own_package_wins_even_from_later_on_the_path(file: str) -> None:
    path = Path("own", file).absolute()
    path.parent.mkdir(parents=True)
    path.write_text("MINE = 1\n")
    module = "clients.mine" if "mine" in file else "clients"
    done = python(f"from {module} import MINE", OLD_IMPORTS, Path("own").absolute())
    assert (done.returncode, done.stderr) == (0, "")


def test_a_plugin_in_a_folder_named_strategies_is_the_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "strategies", raising=False)
    Path("strategies").mkdir()
    shutil.copy(RELEASES / "0.1" / "fading.py.txt", "strategies/mine.py")
    assert from_dict(SMALL | {"strategy": {"name": "strategies.mine:Fading", "fade": 0.5}}).strategy.fade == 0.5


def test_the_rule_from_the_first_manual_runs_and_is_probed() -> None:
    shutil.copy(RELEASES / "0.1" / "fading.py.txt", "fading.py")
    strategy = {"name": "./fading.py:Fading", "fade": 0.0}
    faded = fedsim.run(SMALL | {"strategy": strategy, "probe": {"every": 2, "draws": 8}})
    assert faded.summary["params_sha256"] == fedsim.run(SMALL).summary["params_sha256"]


@pytest.mark.slow
def test_a_correction_with_the_hook_names_of_0_2_changes_training() -> None:
    Path("old.py").write_text(OLD_CORRECTION)
    two_steps = SMALL | {"client": {"lr": 0.25, "local_steps": 2}}
    renamed = OLD_CORRECTION.replace("def order", "def build_instructions").replace("def begin", "def before_training")
    Path("new.py").write_text(renamed.replace("pull=", "proximal_mu=").replace("lane.rate", "lane.lr"))
    Path("without_hook.py").write_text(OLD_CORRECTION.replace("def begin", "def unused"))
    Path("without_order.py").write_text(OLD_CORRECTION.replace("def order", "def unused"))
    old, new, *others = (
        fedsim.run(two_steps, strategy={"name": "fedavg", "correction": {"name": f"./{file}.py:Pull"}}).summary[
            "params_sha256"
        ]
        for file in ("old", "new", "without_hook", "without_order")
    )
    assert old == new
    assert old not in others


def test_built_in_rules_give_their_combination() -> None:
    population = Population(np.ones(4, np.int64), np.full(4, 0.25), np.full(4, 0.5))
    cohort = Cohort(1, np.array([0, 2]))

    def combination(reference: str) -> Any:
        rule = resolve(f"fedsim.strategies.{reference}")()
        return rule.combination(rule.start(np.zeros(3, np.float32), population), cohort)

    assert (combination("fedavg:FedAvg").fresh.tolist(), combination("fedavg:FedAvg").stale) == ([0.5, 0.5], None)
    # v = beta sum_i a_i h_i + sum_S (a_i / p_i) (delta_i - beta h_i), with beta = 1/2.
    stale = combination("fedstale:FedStale")
    assert (stale.fresh.tolist(), stale.stale.tolist()) == ([0.5, 0.5], [-0.125, 0.125, -0.125, 0.125])
    assert isinstance(stale, resolve("fedsim.core:Combination"))


@pytest.mark.parametrize(
    ("arguments", "meant"),
    [
        ((False,), {"column": False}),
        ((True, True), {"tagged": True}),
        ((False, True, False), {"column": False, "tagged": True, "reproducible": False}),
        (("lower", (), False), {"better": "lower", "column": False}),
    ],
)
def test_metric_takes_the_positional_arguments_of_both_releases(arguments: Any, meant: Any) -> None:
    assert Metric("m", "1", "a metric", *arguments) == Metric("m", "1", "a metric", **meant)


def test_small_helpers_give_what_they_gave() -> None:
    reply: Any = Reply(0, 1, np.arange(2), {"update": np.zeros(3)})
    assert reply.nbytes == 40
    models: dict[str, Any] = {}
    exec("from fedsim.models import *", models)
    side: Callable[[Any], int | None] = models["smallest_side"]
    assert [side(models["Cnn"](channels=(8, 8, 8))), side(models["LeNet"]()), side(models["Mlp"]())] == [8, 12, None]


def test_a_function_with_the_name_of_a_module_can_be_called_after_the_module_is_imported() -> None:
    for module in (
        "fedsim.data.partitions",
        "fedsim.participation.laws",
        "fedsim.scenario.sources",
        "fedsim.laws.play",
    ):
        import_module(module)
    assert "dirichlet" in resolve("fedsim.data:partitions")()
    assert "beta" in resolve("fedsim.participation:laws")()
    scenario = from_dict(SMALL)
    assert resolve("fedsim.scenario:sources")(scenario) == resolve("fedsim.scenario:get_value_sources")(scenario)
    problem = resolve("fedsim.laws:Problem")()
    states = resolve("fedsim.laws:play")(resolve("fedsim.strategies.fedavg:FedAvg")(), problem, [[0, 1]])
    assert [state.round for state in states] == [0, 1]


def test_a_run_stops_on_the_update_norm_and_on_the_virtual_clock() -> None:
    full = SMALL | {"participation": {"kind": "full"}, "rounds": 20, "devices": {"steps_per_s": 1}}
    # The update is half the distance to the optimum, which starts at 1 and halves in every round.
    assert fedsim.run(full, stop={"metric": "update_norm", "target": 0.2}).summary["rounds"] == 3
    assert fedsim.run(full, stop={"metric": "virtual_s", "patience": 2}).summary["rounds"] == 3


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_comparison_has_its_old_target_its_old_store_path_and_write() -> None:
    found: Any = fedsim.compare(SMALL, ["fedavg", "mifa"], seeds=2, target="update_norm=0.3", out="study", parallel=1)
    fedsim.run(SMALL, out="other")  # It goes into the same store.
    assert fedsim.load("study/fedsim.db")["run"].nunique() == 4
    with pytest.warns(UserWarning, match="test_accuracy"):
        assert fedsim.load("study/fedsim.db", metrics=["test_accuracy"]).empty
    Path("study/comparison.csv").unlink()
    found.write()
    assert "mifa" in Path("study/comparison.csv").read_text()


def test_server_optimizers_take_the_arguments_of_0_1() -> None:
    from fedsim.core.server import Adam, Momentum

    momentum, adam = Momentum(momentum=0.5), Adam(beta1=0.0, beta2=0.0, tau=1.0)
    state, _ = momentum.apply(momentum.init(1), np.array([4.0]))
    assert momentum.apply(state, np.array([0.0]))[1].tolist() == [2.0]
    assert adam.apply(adam.init(size=1), np.array([3.0]))[1].tolist() == [0.75]


@pytest.mark.parametrize(("data", "lane"), [("quadratic", 1), ("digits", 1), ("digits", 2)])
def test_kernels_take_the_keyword_velocity(data: str, lane: int) -> None:
    from fedsim.clients.kernels import LaneResult
    from fedsim.clients.training import Trainer

    digits = {"data": {"dataset": "digits", "clients": 3}, "model": {"name": "linear"}, "participation": "full"}
    scenario = from_dict(SMALL | (digits if data == "digits" else {}) | {"client": {"momentum": 0.5, "lane": lane}})
    trainer = Trainer(scenario.model, scenario.client, scenario.load_data(), scenario.seed)
    start, clients = trainer.create_initial_model(), np.arange(1)
    velocity = np.ones((1, len(start)), np.float32)

    def deltas(**keyword: Any) -> list[list[float]]:
        return trainer._kernel.train(start, clients, 1, **keyword).deltas.tolist()

    assert deltas(velocity=velocity.copy()) == deltas(kept=velocity.copy()) != deltas()
    assert LaneResult(clients, velocity, np.zeros(1), clients, clients, velocity=velocity).optimizer_state is velocity
