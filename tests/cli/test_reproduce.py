"""`fedsim reproduce`: the verdict on each claim, and errors in cards."""

from __future__ import annotations

import gzip
import json
import shlex
from copy import copy
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from benchmarks.sensing import write_users
from fedsim.analysis.cards.records import read_records
from fedsim.analysis.comparison import Comparison
from fedsim.cards import splits
from fedsim.cli import main
from fedsim.data.sources import get_catalog as sources
from fedsim.participation.buffered.config import RoundServer
from fedsim.scenario import from_dict
from fedsim.study.cards.provenance import hash_protocol
from fedsim.study.cards.reproduce import (
    hash_data_by_seed,
    list_builtin_cards,
    load_paper_reproduction_card,
    plan_card,
    read_card_section,
)
from tests.data.stand_ins import write_cifar, write_complete_works, write_heart_disease
from tests.engine.matrix import full_except

pytestmark = pytest.mark.slow

BENCHMARK_ROWS = 15
CARBON_MATRIX = "av-mat_nonlinear-optimization-cvxpy_w-no-w_a-0.1.csv"
SENSING_FILES = {
    name: digest
    for digest, name in map(str.split, Path(__file__).with_name("extrasensory.sha256").read_text().splitlines())
}
REAL_FILES = SENSING_FILES | {
    "processed.cleveland.data": "a74b7efa387bc9d108d7d0115d831fe9b414b29ae7124f331b622b4efa0427c8",
    "processed.hungarian.data": "d1ad108f785768cd3d7e82dc522e6f5a61eea93cccfb3a46ee8076f73fc3d796",
    "processed.switzerland.data": "834a405ccf5b66ab4056bb77794adc8df0b7125186454c0a1d002d33c6c3b314",
    "processed.va.data": "e7c93d8d0d2acdadfa4c5e8de768e2191e7f618b952e29623f1f0d5949ff6b8f",
    "pg100.txt": "df0204dc84dc94f6807c875b3d48d1becf7d0572f78d6af819808cb3b290609d",
    "phones.csv": "218ed1d752abce7c03f2c50f9562367bc2611207174a3670b8e1fc70efac2b7d",
    "skype.csv": "fc503bd457d3379a6c41809bdb06026f5e318a52b7c4d1f898bb7ceab30aa4aa",
    "letter.dat": "8ff8ec650859678e78cf6c4c4cf5063a5fdf39b5b938bc0c1406116d1e23f4fa",
    "magic.dat": "e9314b7ebd4b4b59a3b3d65f7316663963777b16a46786877651dbbaa640b36a",
    CARBON_MATRIX: "0ea184b9db11e553548c6e6b8b789b99856d7be2fdb68092d08a81885fa1dc97",
}
CARD = """\
name: tiny
seed: 1
rounds: 6
data: {dataset: digits, clients: 6}
model: {name: linear}
client: {local_steps: 3, batch_size: 16, lr: 0.1}
participation: {kind: bernoulli, probabilities: 0.5}
compare:
  - {name: fedavg}
  - {name: slow, strategy: {name: fedavg, server_lr: 0.01}}
evaluate: {every: 2}
card:
  title: A step of nearly nothing learns nearly nothing
  source: {paper: none}
  seeds: 3
  target: {metric: test_accuracy, value: 0.3}
  claims:
    - {says: whole steps learn, of: fedavg, above: slow, by: 0.02}
    - {says: tiny steps learn more, of: fedavg, below: slow}
    - {says: "half of three seeds, by chance", of: fedavg, above: 0.35}
    - {says: whole steps are sooner, metric: rounds_to_target, of: fedavg, below: slow}
  published:
    - {of: fedavg, value: 0.9, spread: 0.01, where: nowhere}
  hours: {full: 0.01, quick: 0.01}
  quick: {rounds: 2, card.seeds: 1}
"""


@pytest.fixture(scope="module")
def reproduced(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("card")
    (folder / "tiny.yaml").write_text(CARD)
    assert main(["reproduce", str(folder / "tiny.yaml"), "--quiet", "--out", str(folder / "out")]) == 0
    return folder


def read_card_json(folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((folder / "card.json").read_text())
    return found


def test_every_claim_gets_a_verdict_and_a_false_one_fails(reproduced: Path) -> None:
    claims = read_card_json(reproduced / "out")["claims"]
    assert [one["verdict"] for one in claims[:3]] == ["holds", "fails", "undecided at this power"]
    assert claims[0]["checked"] == "test_accuracy of fedavg above slow by 0.02"
    assert claims[1]["difference"]["low"] > 0
    assert "log-rank" in claims[3]["note"]


def test_card_files_record_hashes_tables_and_plots(reproduced: Path) -> None:
    found = read_card_json(reproduced / "out")
    assert sorted(found["data"]) == sorted(found["schedules"]) == ["1", "2", "3"]
    assert len({*found["data"].values(), *found["schedules"].values()}) == 6
    assert found["tables"][0]["rows"][0][:3] == ["fedavg", "test_accuracy", "0.9 ± 0.01"]
    page = (reproduced / "out" / "report.html").read_text()
    assert "whole steps learn" in page
    assert found["data"]["1"][:16] in page
    assert (reproduced / "out" / "curves.png").read_bytes().startswith(b"\x89PNG")
    assert b"<svg" in (reproduced / "out" / "curves.svg").read_bytes()


@pytest.mark.usefixtures("quick_studies")
def test_one_seed_leaves_all_claims_undecided(reproduced: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["reproduce", str(reproduced / "tiny.yaml"), "--quick", "--quiet", "--out", str(reproduced / "quick")]
    assert main(command) == 0
    found = read_card_json(reproduced / "quick")
    assert {one["verdict"] for one in found["claims"]} == {"undecided at this power"}
    assert (found["form"], found["comparison"]["seeds"]) == ("quick", [1])
    assert "undecided at this power  tiny steps learn more" in capsys.readouterr().out


@pytest.mark.usefixtures("quick_studies")
def test_repeated_reproduce_gives_the_same_result(reproduced: Path) -> None:
    before = read_card_json(reproduced / "out")
    assert main(["reproduce", str(reproduced / "tiny.yaml"), "--quiet", "--out", str(reproduced / "out")]) == 0
    assert read_card_json(reproduced / "out") == before


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            "says: tiny steps learn more, of: fedavg",
            "says: no, of: fedvag",
            "19:22: card.claims.1.of: 'fedvag' ",
        ),
        ("metric: rounds_to_target", "metric: rouns_to_target", "21:46: card.claims.3.metric: 'rouns_to_target' is no"),
        ("seeds: 3", "seeds: 0", "15:10: card.seeds: must be a whole number of at least 1, got 0"),
        ("title:", "tilte:", "13:3: card.tilte: unknown key; did you mean 'title'?"),
        ("{rounds: 2,", "{roundz: 2,", "25:19: roundz: unknown key; did you mean 'rounds'?"),
        ("above: 0.35", "within: 0.35", "20:7: card.claims.2.by: must be above 0"),
        ("of: fedavg, value: 0.9", "of: mifa, value: 0.9", "23:12: card.published.0.of: 'mifa' "),
        ("card:\n", "cart:\n", "12:1: cart: unknown key; did you mean 'card'?"),
    ],
)
def test_error_in_a_card_is_reported_with_line_and_column(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], old: str, new: str, message: str
) -> None:
    path = tmp_path / "card.yaml"
    assert old in CARD
    path.write_text(CARD.replace(old, new))
    assert main(["reproduce", str(path)]) == 2
    assert f"{path}:{message}" in capsys.readouterr().err


def test_missing_or_unknown_card_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "plain.yaml"
    path.write_text(CARD.partition("card:\n")[0])
    assert main(["reproduce", str(path)]) == 2
    assert ": card: is missing" in capsys.readouterr().err
    assert main(["reproduce", "tinny"]) == 2
    assert "'tinny'" in capsys.readouterr().err
    assert main(["reproduce"]) == 2


def test_card_with_missing_data_says_how_to_get_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSIM_DATA", "nothing")
    for name, path in list_builtin_cards().items():
        about, dataset = read_card_section(path)
        assert about is not None
        if dataset in sources():
            assert main(["reproduce", name, "--quick"]) == 2
            assert f"`fedsim data get {dataset}`" in capsys.readouterr().err
        if dataset.startswith("fedsim.cards") and not dataset.endswith("least_squares"):
            assert main(["reproduce", name, "--quick"]) == 2
            assert "`fedsim data get " in capsys.readouterr().err
        if about.files:
            assert main(["reproduce", name, "--quick"]) == 2
            message = capsys.readouterr().err
            assert f"{name}.yaml:" in message
            assert " ".join(about.files.split()) in message


def test_all_cards_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["reproduce", "--list"]) == 0
    printed = capsys.readouterr().out
    for name, path in list_builtin_cards().items():
        about, _ = read_card_section(path)
        assert about is not None
        assert f"\n{name}  {about.title}\n" in printed
        assert about.hours.quick * 60 <= 10


def write_mnist(folder: Path) -> None:
    """Write MNIST's four IDX files, with few images of noise."""
    draw = np.random.default_rng(0)
    folder.mkdir(parents=True)
    for stem, count in (("train", 3000), ("t10k", 60)):
        for part, shape in (("images-idx3", (count, 28, 28)), ("labels-idx1", (count,))):
            sizes = np.array([0x800 | len(shape), *shape], dtype=">u4").tobytes()
            # The images are as dark as MNIST on average. On bright noise, training diverges.
            values = draw.integers(0, 67 if len(shape) > 1 else 10, shape, np.uint8).tobytes()
            (folder / f"{stem}-{part}-ubyte").write_bytes(sizes + values)


def write_shakespeare(folder: Path) -> None:
    """Write the files of the Shakespeare dataset, with eight speaking roles in total."""
    folder.mkdir(parents=True)
    lines = "\n\n".join(f"Role {word}.\n" + f"{word} to be or not to be\n" * 60 for word in "abcdefgh")
    for place, name in enumerate(sources()["shakespeare"].files):
        (folder / name).write_text("ACT I.\n\n" + (lines if place == 0 else ""))


@cache
def write_sensing_users(base: Path) -> Path:
    """Write made-up users under the names of the real ones."""
    folder = write_users(base / "extrasensory", len(SENSING_FILES), 40)
    for file, name in zip(sorted(folder.iterdir()), SENSING_FILES, strict=True):
        file.rename(folder / name)
    return folder


@pytest.fixture
def stand_ins(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a folder that has noise in place of every card's data."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSIM_DATA", "fetched")
    write_mnist(Path("fetched/mnist"))
    write_mnist(Path("fetched/fashion-mnist"))
    for path in [*Path("fetched/fashion-mnist").iterdir()]:
        Path(f"{path}.gz").write_bytes(gzip.compress(path.read_bytes(), 0))
    write_cifar(Path("data/cifar-10-batches-bin"))
    write_shakespeare(Path("fetched/shakespeare"))
    write_heart_disease(Path("fetched/heart-disease"))
    Path("fetched/phones").mkdir()
    sessions = "".join(f"{phone},0,{500_000 - 1000 * phone}\n" for phone in range(300))
    Path("fetched/phones/phones.csv").write_text(f"client,start_s,end_s\n{sessions}")
    Path("fetched/skype").mkdir()
    sessions = "".join(f"{peer},0,{2_400_000 - 1000 * peer}\n" for peer in range(300))
    Path("fetched/skype/skype.csv").write_text(f"client,start_s,end_s\n{sessions}")
    Path("fetched/letter").mkdir()
    Path("fetched/letter/letter.dat").write_text("".join(f"{row % 7},{row % 5},{row % 26}\n" for row in range(5000)))
    Path("fetched/magic").mkdir()
    Path("fetched/magic/magic.dat").write_text("".join(f"{row % 7},{row % 5},{row % 2}\n" for row in range(5000)))
    Path("data", CARBON_MATRIX).write_text("1,1\n" * 7)
    write_complete_works(Path("data/pg100.txt"))
    Path("data/extrasensory").symlink_to(write_sensing_users(tmp_path_factory.getbasetemp()))


@pytest.mark.usefixtures("stand_ins")
def test_every_card_without_results_loads_in_both_forms() -> None:
    for name, path in list_builtin_cards().items():
        # The test of the shipped results loads the other cards, but Shakespeare only in the recorded edition.
        if "shakespeare" in name or not (path.parent / f"results/{name}.jsonl.xz").exists():
            assert load_paper_reproduction_card(name).name == name


LARGE_RESULTS = (
    "rare-clients",
    "rare-clients-fashion",
    "fleet-phones",
    "fleet-skype",
    "fleet-letter",
    "fleet-extrasensory",
    "fleet-augmented",
    "fleet-text",
    "muon-transformer",
    *(name for name in list_builtin_cards() if name.startswith("untuned")),
)


@pytest.mark.usefixtures("stand_ins")
@pytest.mark.slow
@pytest.mark.parametrize("is_large", [False, pytest.param(True, marks=pytest.mark.full)])
def test_shipped_results_have_the_protocols_of_their_cards(is_large):
    """Otherwise the pages show stale numbers, and `--add` trains every baseline again."""
    folder = list_builtin_cards()["rare-clients"].parent / "results"
    assert not [*folder.glob("*.jsonl")], "compress these files with `xz -T1`"
    files = {file.name.removesuffix(".jsonl.xz"): file for file in sorted(folder.glob("*.jsonl.xz"))}
    files = {name: file for name, file in files.items() if (name in LARGE_RESULTS) == is_large}
    assert files
    for name, file in files.items():
        records = read_records(file).values()
        assert {len(record.commit) for record in records} == {40}, file.name
        saved = json.loads((Path(__file__).parents[2] / f"docs/cards/{name}.json").read_text())
        assert sorted(run["protocol"] for run in saved["runs"]) == sorted(record.protocol for record in records)
        scenario = load_paper_reproduction_card(name, saved["changed"])
        assert scenario.name == name
        # A search, and the scenario that it chooses, follow from the recorded trials.
        results = {record.protocol: record.as_result(Path()) for record in records}
        planned = set()
        runs = plan_card(scenario).predict_runs(partial(look_up, results, planned), scenario.card.last)
        planned |= {hash_with_real_files(run) for run in runs if run.trial is None}
        assert set(results) <= planned, file.name
        if "shakespeare" in name:
            year = "1998" if scenario.data.path is None else "1994"
            assert all(year in record.summary["edition"] for record in records), file.name


def hash_with_real_files(run):
    """Return the protocol that a run would have with the real files in place of the stand-ins."""
    real = REAL_FILES | {name: digest for name, (_, digest) in sources()["shakespeare"].files.items()}
    run = copy(run)  # `replace` would plan the engine again.
    vars(run)["inputs"] = [replace(one, sha256=real.get(Path(one.path).name, one.sha256)) for one in run.inputs]
    return hash_protocol(run)


@pytest.mark.parametrize(("name", "patterns"), [("rare-clients", 4), ("rare-clients-fashion", 2)])
def test_saved_benchmark_is_complete_and_mostly_at_no_edge(name, patterns):
    saved = json.loads((Path(__file__).parents[2] / f"docs/cards/{name}.json").read_text())
    searches = patterns * BENCHMARK_ROWS
    assert (saved["form"], saved["not_run"], len(saved["runs"])) == ("full", {}, searches * (24 + 10))
    tunings = [part["tuning"] for part in saved["settings"].values()]
    assert sum(not keys for tuning in tunings for keys in tuning["at_edge"].values()) >= 0.8 * searches


@pytest.mark.parametrize("name", ["rare-clients", "rare-clients-fashion"])
def test_saved_verdicts_follow_from_the_saved_trials(name):
    def is_closed(key, chosen, tried):
        line = {values[key] for values in tried if values | {key: chosen[key]} == chosen}
        if isinstance(chosen[key], str):
            return line == {values[key] for values in tried}
        return min(line) < chosen[key] < max(line)

    docs = Path(__file__).parents[2] / "docs"
    bracketed = []
    for part in json.loads((docs / f"cards/{name}.json").read_text())["settings"].values():
        trials, verdicts = part["tuning"]["tried"], part["tuning"]["verdicts"]
        for choice in (trial for trial in trials if trial["picked"]):
            tried = [trial["values"] for trial in trials if trial["label"] == choice["label"]]
            bracketed.append(all(is_closed(key, choice["values"], tried) for key in choice["values"]))
            assert (verdicts[choice["label"]] == "bracketed") == bracketed[-1], choice
    assert f"{sum(bracketed)} of {len(bracketed)}" in (docs.parent / "scenarios/cards/benchmark.md").read_text()


@pytest.mark.parametrize(
    ("name", "runs"),
    [
        ("wang2024-cifar10", 7),
        ("li2022-fashion", 12),
        ("karimireddy2022-mnist", 12),
        ("jhunjhunwala2022-shakespeare", 3),
    ],
)
def test_saved_card_has_every_entry_and_seed(name, runs):
    saved = json.loads((Path(__file__).parents[2] / f"docs/cards/{name}.json").read_text())
    assert (saved["form"], saved["not_run"], len(saved["runs"])) == ("full", {}, runs)


def look_up(results, seen, run):
    protocol = hash_with_real_files(run)
    seen.add(protocol)
    return results.get(protocol)


@pytest.mark.usefixtures("stand_ins")
@pytest.mark.parametrize("name", full_except(["rare-clients", "rare-clients-fashion"], 1))
def test_every_method_of_the_benchmark_tunes_its_rates_and_at_most_one_option(name):
    plan = plan_card(load_paper_reproduction_card(name))
    assert len(plan.seeds) == 10
    for part in plan.parts:
        assert part.grid.budget == 24
        assert len(part.grid.searches) == len(part.scenarios) == BENCHMARK_ROWS
        for label, search in part.grid.searches.items():
            assert search.keys[:2] == ["client.lr"] + ["strategy.server_lr"] * (not label.startswith("Gossip"))
            assert len(search.keys) <= 3
    assert {(run.scenario.client.clip_norm, run.scenario.rounds) for run in plan.list_runs()} == {(10, 1000)}


@pytest.mark.usefixtures("stand_ins")
def test_benchmark_takes_a_trace_as_its_page_says() -> None:
    Path("phones.csv").write_text("client,start_s,end_s\n" + "".join(f"{k},0,99999\n" for k in range(300)))
    page = (Path(__file__).parents[2] / "docs/reference/paper-reproductions.md").read_text()
    command = page.partition("--out runs/phones")[2].partition("```")[0].replace("\\\n", " ")
    scenario = load_paper_reproduction_card("rare-clients-fashion", shlex.split(command)[1::2], quick=True)
    assert (scenario.participation.kind, scenario.probe, scenario.rounds) == ("trace", None, 16)


@pytest.mark.usefixtures("stand_ins")
def test_real_fleet_has_the_benchmarks_task_and_equal_tuning():
    fleet, benchmark = map(load_paper_reproduction_card, ("real-fleet", "rare-clients"))
    for key in ("rounds", "data", "model", "client", "evaluate"):
        assert getattr(fleet, key) == getattr(benchmark, key)
    plan = plan_card(fleet)
    (part,) = plan.parts
    assert ([*plan.seeds], part.grid.search.name, part.grid.budget) == ([*range(21, 31)], "climb", 36)
    assert all(search.keys[0] == "client.lr" for search in part.grid.searches.values())
    assert [*part.grid.searches] == [*part.scenarios]
    assert [run.server.average_rounds for run in part.scenarios.values()] == [100] * 4 + [None] + [100] * 3


@pytest.mark.usefixtures("stand_ins")
@pytest.mark.parametrize(("name", "setting"), [("rare-clients", "long absences"), ("real-fleet", "")])
def test_the_remedies_have_the_task_and_the_rates_that_tuning_chose(name, setting):
    tuned = read_records(list_builtin_cards()[name].parent / f"results/{name}.jsonl.xz").values()
    runs = plan_card(load_paper_reproduction_card(f"{name}-remedies")).list_runs()
    chosen = {
        one.protocol for one in tuned if (one.setting, one.entry, one.trial) == (setting, "FedStale-recent", None)
    }
    assert {hash_with_real_files(run) for run in runs if run.entry == "FedStale-recent"} == chosen
    assert len({(run.scenario.client.lr, run.scenario.strategy.server_lr) for run in runs}) == 1


@pytest.mark.usefixtures("stand_ins")
@pytest.mark.parametrize("name", ["rare-clients-average", "rare-clients-average-daily"])
def test_averaged_rows_differ_from_the_tuned_ones_only_in_the_average(name):
    tuned = read_records(list_builtin_cards()[name].parent / "results/rare-clients.jsonl.xz")
    protocols = {key[:3] for key in tuned}
    runs = plan_card(load_paper_reproduction_card(name)).list_runs()
    assert [run.scenario.server.average_rounds for run in runs].count(100) == 20
    for run in runs:
        plain = replace(run, scenario=replace(run.scenario, server=RoundServer()))
        assert (run.setting, run.entry.removesuffix(" with average"), hash_protocol(plain)) in protocols


def test_split_of_pfllib_has_the_sizes_that_its_readme_prints(monkeypatch: pytest.MonkeyPatch) -> None:
    # The sizes depend only on how many of MNIST's 70,000 images have each label.
    labels = np.repeat(range(10), [6903, 7877, 6990, 7141, 6824, 6313, 6876, 7293, 6825, 6958])
    monkeypatch.setattr(splits, "_pool", lambda _: (np.arange(70_000), labels, 60_000))
    arrays = splits.pfllib(20)
    assert np.bincount(arrays["client"])[[0, 1, 2, 19]].tolist() == [1972, 374, 1222, 4577]
    assert np.bincount(arrays["client_test"])[[0, 1, 2, 19]].tolist() == [658, 125, 408, 1526]
    assert len({*arrays["x"], *arrays["x_test"]}) == 70_000


@pytest.mark.usefixtures("quick_studies", "stand_ins")
@pytest.mark.parametrize(
    "name",
    [
        "ji2018-mnist",
        *(
            pytest.param(name, marks=pytest.mark.full)
            for name in list_builtin_cards()
            if name != "ji2018-mnist" and not {"digits", "synthetic"} & {*name.split("-")}
        ),
    ],
)
def test_card_runs_on_local_data_files(name: str) -> None:
    options = ["--set", "rounds=2", "--seeds", "1", "--quiet", "--parallel", "1"]
    if name == "privacy-fashion":
        # The budget holds for batches of a tenth of a client's examples, and the stand-ins are smaller.
        options += ["--set", "client.batch_size=6"]
    if name in ("fleet-text", "muon-transformer", "untuned-text", "untuned-transformer"):
        # The stand-ins have eight short roles.
        options += ["--set", "data={clients: 8, min_characters: 120}", "--set", "participation.select.size=4"]
    assert main(["reproduce", name, "--quick", *options]) == 0
    found = read_card_json(Path(f"runs/cards/{name}-quick"))
    assert {one["verdict"] for one in found["claims"]} == {"undecided at this power"}
    comparisons = found["settings"].values() if "settings" in found else [found["comparison"]]
    assert {run["status"] for one in comparisons for line in one["strategies"] for run in line["runs"]} == {"completed"}


def test_variant_with_other_data_gets_its_own_hash() -> None:
    data = {"dataset": "quadratic", "centers": [[0.0], [2.0]]}
    other = {"name": "other", "data": {"centers": [[0.0], [3.0]]}}
    world = {"name": "q", "rounds": 1, "data": data, "model": {"name": "point", "init": [1.0]}}
    scenario = from_dict(world | {"compare": [{"name": "mifa"}, other]})
    rules = {"mifa": scenario.strategy, "other": scenario.strategy}
    found = hash_data_by_seed(scenario, Comparison("q", Path(), rules, "mifa", (1,), ()))
    assert [*found] == ["1", "other 1"]
    assert found["1"] != found["other 1"]


@pytest.mark.usefixtures("stand_ins")
@pytest.mark.parametrize("name", ["rare-clients-length", "rare-clients-availability"])
def test_series_start_from_the_runs_that_tuning_chose(name):
    tuned = read_records(list_builtin_cards()[name].parent / "results/rare-clients-fashion.jsonl.xz").values()
    runs = [run for run in plan_card(load_paper_reproduction_card(name)).list_runs() if run.setting == "unequal"]
    assert len(runs) >= 20
    assert set(map(hash_protocol, runs)) <= {record.protocol for record in tuned}
