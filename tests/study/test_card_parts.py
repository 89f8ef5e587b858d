"""Cards with settings and tuning: their parts and records, and the methods that `--add` adds."""

import json
import lzma
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from scipy.stats import ttest_rel

from benchmarks.repeat import _compare, repeat
from benchmarks.repeat import main as repeat_main
from fedsim.analysis.cards.records import append_record, compact_records, find_card_records, read_records
from fedsim.analysis.render.latex import render_latex
from fedsim.analysis.views.card import read_values, stack_for_paper
from fedsim.analysis.views.table import Table
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.metrics.sinks.console import format_duration
from fedsim.study.cards.added_methods import add_methods
from fedsim.study.cards.progress import Progress
from fedsim.study.cards.reproduce import load_paper_reproduction_card, plan_card, reproduce
from tests.engine.matrix import full_except

pytestmark = pytest.mark.slow

CARD = """\
name: tiny
seed: 1
rounds: 4
data: {dataset: npz, path: data.npz, order: content, clients: 4}
model: {name: linear}
client: {local_steps: 2, batch_size: 8}
compare: [{name: plain, strategy: fedavg}, {name: stale, strategy: fedstale}]
across:
  rate:
    - {name: often, participation: {kind: bernoulli, probabilities: 0.9}}
    - {name: seldom, participation: {kind: bernoulli, probabilities: 0.5}}
evaluate: {every: 2}
probe: {every: 4, draws: 4, family: [fedavg]}
card:
  title: Two rates
  source: {paper: none}
  seeds: 2
  last: 2
  target: {metric: test_accuracy, value: 0.6}
  tune:
    grid: {client.lr: [0.0001, 1]}
    entries: {stale: {client.lr: [0.1], strategy.beta: [0.2, 0.8]}}
  columns: [test_accuracy, rounds_to_target, bytes_sent, bytes_stored, probe_variance]
  claims: [{says: sooner, metric: rounds_to_target, of: plain, below: stale}]
  published:
    - {of: plain, setting: often, value: 0.9, tolerance: 0.1, where: here}
    - {of: plain, setting: seldom, value: 0.1, tolerance: 0.1, where: here}
  hours: {full: 0.01, quick: 0.01}
  quick: {rounds: 2}
"""
RULES = """\
from dataclasses import dataclass
from fedsim.strategies.fedavg import FedAvg

@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    pass

@dataclass(frozen=True, kw_only=True)
class Broken(FedAvg):
    def step(self, *arguments, **options):
        return 1 / 0
"""
ONE_CELL = ["plain", "often"]


def write_data(path, shuffle=0, flip=0):
    x = np.random.default_rng(shuffle).permutation(np.random.default_rng(0).normal(size=(120, 3)))
    test = np.random.default_rng(1).normal(size=(50, 3))
    np.savez(path, x=x, y=(x[:, 0] > 0) + 0, x_test=test, y_test=(test[:, 0] > 0) ^ flip)


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """A folder with the card and its shipped results, and the result of running it at once."""
    folder = tmp_path_factory.mktemp("card")
    (folder / "tiny.yaml").write_text(CARD)
    (folder / "mine.py").write_text(RULES)
    write_data(folder / "data.npz")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedsim.study.cards.reproduce.write_results", lambda *_: None)
        patch.setattr("fedsim.analysis.cards.result.PaperReproductionResult.panels", [])
        out = tmp_path_factory.mktemp("runs") / "out"
        yield folder, reproduce(str(folder / "tiny.yaml"), out=out, record=folder / "results/tiny.jsonl", parallel=1)


@pytest.fixture
def shipped(whole, tmp_path, monkeypatch):
    shutil.copytree(whole[0], tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return whole[1]


def run(*overrides, **options):
    messages = []
    return reproduce("tiny.yaml", overrides, parallel=1, on_progress=messages.append, **options), "\n".join(messages)


def list_trained():
    return sorted(path.parent.name.partition("-")[0] for path in Path("runs").rglob("summary.json"))


def test_result_has_every_trial_and_seed_with_its_origin(shipped):
    saved = json.loads((shipped.folder / "card.json").read_text())
    assert len(saved["runs"]) == 16
    assert all(run["kernel"] and run["version"] and len(run["data"]) == 64 for run in saved["runs"])
    assert {run["seed"] for run in saved["runs"] if run["trial"]} == {100_001}
    tried = saved["settings"]["seldom"]["tuning"]["tried"]
    assert [trial["edges"] for trial in tried if trial["picked"]] == [["client.lr"], ["strategy.beta"]]
    assert [number["verdict"] for number in saved["published"]] == ["met", "missed"]
    stored = {run["entry"]: run["totals"]["bytes_stored"] for run in saved["runs"] if not run["trial"]}
    assert stored["stale"] >= stored["plain"] + 4 * 8 * 4  # Four clients keep eight numbers in float32.
    assert "–" not in shipped.summary_tables[0].rows[1]


@pytest.mark.full
def test_stored_bytes_include_the_servers_optimizer_and_correction(shipped):
    added = ["fedadam", "scaffold", "fedawe"]
    result, _ = run("card.tune=null", add=added, only=["plain", *added, "often", "seed=1"])
    stored = {record.entry: record.totals["bytes_stored"] for record in result.records}
    assert stored["fedadam"] >= stored["plain"] + 2 * 8 * 4
    assert stored["scaffold"] >= stored["plain"] + 5 * 8 * 4
    assert stored["fedawe"] >= stored["plain"] + 4 * 8 * 4


def test_a_recorded_run_repeats_only_if_its_bits_or_its_machine_allow_it(shipped, monkeypatch):
    file = Path("results/tiny.jsonl")
    records = [json.loads(line) for line in file.read_text().splitlines()]
    first = {(one["setting"], one["entry"]): one for one in records if one["seed"] == 1}
    for cell in [("often", "stale"), ("seldom", "plain"), ("seldom", "stale")]:
        first[cell]["summary"]["params_sha256"] = "other"
        if cell[0] == "seldom":
            first[cell]["summary"]["machine"]["processor"] = "other"
    for one in records:
        if (one["setting"], one["entry"], one["trial"]) == ("seldom", "stale", None):
            one["curves"]["test_accuracy"][1][-1] = 0.0
    file.write_text("".join(json.dumps(one) + "\n" for one in records))
    monkeypatch.setattr("benchmarks.repeat.reproduce", partial(reproduce, parallel=1))
    outcomes = {line.partition(", seed")[0]: is_repeated for line, is_repeated in repeat("tiny.yaml")}
    assert outcomes == {"often, plain": True, "often, stale": False, "seldom, plain": True, "seldom, stale": False}


def test_repeating_trains_only_the_selected_runs_that_have_records(shipped, monkeypatch):
    def reproduce_and_list(*args, **options):
        result = reproduce(*args, parallel=1, **options)
        trained.append(sorted(record.key[:2] for record in result.records if record.key not in before))
        return result

    file = Path("results/tiny.jsonl")
    lines = file.read_text().splitlines(keepends=True)
    monkeypatch.setattr("benchmarks.repeat.reproduce", reproduce_and_list)
    before, trained = {key for key, record in read_records(file).items() if record.trial}, []
    monkeypatch.setattr("sys.argv", ["repeat", "tiny.yaml", "--only", "plain", "--only", "seldom"])
    assert repeat_main() == 0
    file.write_text("".join(line for line in lines if json.loads(line)["entry"] == "plain"))
    before = {key for key, record in read_records(file).items() if record.trial}
    assert all(dict(repeat("tiny.yaml", only=["often"])).values())
    assert trained == [[("seldom", "plain")], [("often", "plain")]]
    with pytest.raises(SystemExit, match=r"has no runs of \['stale'\]"):
        next(repeat("tiny.yaml", only=["stale"]))


def test_a_record_of_a_kernel_with_another_name_is_judged_by_its_results():
    records = read_records(Path(__file__).parents[2] / "scenarios/cards/results/flamby-heart.jsonl.xz").values()
    old, *_ = peers = [record for record in records if record.key[:2] == ("start 42", "fedavg")]
    assert old.kernel.startswith("stack")
    new = replace(old, kernel="dense", summary={**old.summary, "versions": {"fedsim": "later"}})
    metric = next(iter(old.curves))
    assert _compare(old, new, peers, metric) == ("bit for bit", True)
    text, is_repeated = _compare(old, replace(new, summary={**new.summary, "params_sha256": ""}), peers, metric)
    assert is_repeated
    assert "within" in text


def test_parts_merge_into_the_whole_without_their_folders(shipped):
    first, _ = run(only=[*ONE_CELL, "seed=2"], record="parts.jsonl")
    assert list_trained() == ["plain"] * 3
    assert first.not_run["plain, often"] == [1]
    assert [number["verdict"] for number in first.published_values] == ["incomplete", "not run"]
    assert {claim.difference.count for claim in first.claim_results} == {0}
    shutil.rmtree("runs")
    merged, _ = run(record="parts.jsonl")
    assert len(list_trained()) == 13
    assert merged.tables == shipped.tables


def test_compressed_records_continue_and_stand_in_for_plain_ones(shipped):
    plain, compressed = Path("results/tiny.jsonl"), Path("results/tiny.jsonl.xz")
    *kept, _ = plain.read_bytes().splitlines(keepends=True)
    compressed.write_bytes(lzma.compress(b"".join(kept)))
    plain.unlink()
    assert find_card_records(Path("tiny.yaml")) == compressed
    assert run(record=compressed)[0].tables == shipped.tables
    assert len(list_trained()) == 1
    text = lzma.decompress(compressed.read_bytes())
    assert len(text.splitlines()) == 16
    assert compressed.read_bytes() == lzma.compress(text)


def test_each_appended_record_leaves_a_whole_compressed_file(shipped, monkeypatch):
    records, file = read_records(Path("results/tiny.jsonl")), Path("new/tiny.jsonl.xz")
    for count, record in enumerate(records.values(), start=1):
        append_record(file, record)
        assert len(read_records(file)) == count
    assert lzma.decompress(file.read_bytes()) == Path("results/tiny.jsonl").read_bytes()
    before = file.read_bytes()
    monkeypatch.setattr("os.replace", lambda *_: signal.raise_signal(signal.SIGINT))
    for write in (partial(append_record, record=record), compact_records):
        with pytest.raises(KeyboardInterrupt):
            write(file)
        assert file.read_bytes() == before


@pytest.mark.parametrize("end", [lzma.compress(b"{}")[:-9], b'{"a plain line": "after a compressed one"}\n'])
def test_a_damaged_compressed_file_is_refused_and_kept(shipped, end):
    content = lzma.compress(Path("results/tiny.jsonl").read_bytes()) + end
    Path("mine.jsonl.xz").write_bytes(content)
    with pytest.raises(ScenarioError, match=r"mine\.jsonl\.xz: is damaged"):
        run(record="mine.jsonl.xz")
    assert Path("mine.jsonl.xz").read_bytes() == content


def test_tuning_runs_alone_and_shows_its_choices(shipped):
    result, _ = run(only=["tuning", "often"])
    assert [record.trial is not None for record in result.records] == [True] * 4
    assert result.comparison.tuning.as_json() == shipped.comparison.tuning.as_json()
    alone, whole = (next(table for table in one.tables if table.title.startswith("Tuned")) for one in (result, shipped))
    assert alone.rows == whole.rows[:2]


def test_records_of_another_protocol_are_named_and_kept(shipped):
    before = Path("results/tiny.jsonl").read_text()
    assert "protocol" not in run(record="results/tiny.jsonl")[1]
    result, messages = run("client.clip_norm=10", only=[*ONE_CELL, "tuning"], record="results/tiny.jsonl")
    assert "16 of its 16 runs have another protocol" in messages
    assert len(result.records) == len(list_trained()) == 2
    assert Path("results/tiny.jsonl").read_text().startswith(before)


def test_simultaneous_intervals_share_the_risk_among_the_entries(shipped):
    claims = "card.claims=[{says: less, metric: test_loss, of: stale, below: plain}]"
    result, _ = run(claims, "card.columns=[test_loss]", "card.intervals=simultaneous", add=["mifa"], only=["often"])
    test = ttest_rel(*(read_values(result.comparison, "test_loss", label) for label in ("stale", "plain")))
    difference = result.claim_results[0].difference
    assert (difference.low, difference.high) == pytest.approx(test.confidence_interval(0.975))
    assert result.summary_tables[0].rows[1][2] == result.claims_table.rows[0][2]
    saved = json.loads((result.folder / "card.json").read_text())["settings"]["often"]
    assert (saved["level"], saved["difference_level"]) == (0.95, 0.975)
    assert saved["strategies"][1]["measures"]["test_loss"]["difference"] == vars(difference)
    assert result.comparison.table.loc["stale", "test_loss_difference_low"] == difference.low


def test_quoted_variance_is_that_of_the_models_step(shipped):
    entries = "compare=[{name: plain, strategy: {name: fedavg, server_lr: 3}}, {name: stale, strategy: fedadam}]"
    changes = entries, "card.tune=null", "probe=null", "card.columns=[test_accuracy, sampling_variance]"
    trained, _ = run(*changes, only=["often"], record="mine.jsonl")
    rows = trained.comparison.rounds.query("label == 'plain' and metric == 'sampling_variance'")
    shutil.rmtree("runs")
    plain, adam = run(*changes, only=["often"], record="mine.jsonl")[0].summary_tables[0].rows
    assert not list_trained()
    assert float(plain[3]) == pytest.approx(9 * rows["value"].mean(), rel=0.05)
    assert adam[3] == "–"


@pytest.mark.parametrize(
    ("changes", "has_estimate"),
    full_except(
        [
            (["compare.1.strategy=gossip"], False),
            (["compare.1.strategy=fedbuff", "compare.1.server={kind: buffered, buffer: 2}", "devices={}"], False),
            (["evaluate.held_out=0.25", "evaluate.clients=2", "data.test_per_client=0.2"], True),
        ],
        0,
        2,
    ),
)
def test_variance_column_is_empty_only_without_an_estimate(shipped, changes, has_estimate):
    columns = "card.columns=[test_accuracy, sampling_variance]"
    result, _ = run("card.tune=null", "probe=null", columns, *changes, only=["often", "seed=1"])
    plain, other = (row[3] for row in result.summary_tables[0].rows)
    assert float(plain) > 0
    assert float(other) > 0 if has_estimate else other == "–"


def test_hours_include_parts_that_ran_elsewhere(shipped):
    lines = Path("results/tiny.jsonl").read_text().splitlines()
    Path("parts.jsonl").write_text("".join(json.dumps(json.loads(line) | {"seconds": 900}) + "\n" for line in lines))
    assert [run(record="parts.jsonl")[0].hours for _ in range(2)] == [4, 4]


def test_an_added_method_is_timed_by_itself(shipped, monkeypatch):
    lines = Path("results/tiny.jsonl").read_text().splitlines()
    slow = (json.dumps(json.loads(line) | {"seconds": 900}) + "\n" for line in lines)
    Path("results/tiny.jsonl").write_text("".join(slow))
    monkeypatch.setattr("fedsim.study.cards.reproduce.check_method_runs", lambda *_: 450.0)
    messages = []
    result = reproduce("tiny.yaml", add=["./mine.py:Mine"], only=["often"], parallel=1, on_progress=messages.append)
    # Four runs of four rounds.
    assert f"expected time: about {format_duration(4 * 4 * 450)} on 1 core" in " ".join(messages)
    assert result.hours < 0.25


def test_added_copy_of_a_baseline_gets_its_row_and_nothing_else_is_trained(shipped, capsys):
    write_data("copy.npz", shuffle=1)
    command = "reproduce tiny.yaml --add ./mine.py:Mine --only often --set data.path=copy.npz --parallel 1 --details"
    assert main(command.split()) == 0
    assert list_trained() == ["mine"] * 4
    tables = json.loads(Path("runs/cards/tiny/card.json").read_text())["tables"]
    plain, stale, mine = next(table["rows"] for table in tables if table["metric"] == "summary")
    assert (tuple(plain), tuple(stale)) == shipped.summary_tables[0].rows
    assert [mine[1], *mine[3:]] == [plain[1], *plain[3:]]
    printed = capsys.readouterr()
    assert "Mine & " in Path("runs/cards/tiny/card.tex").read_text()
    assert printed.err.index("planning") < printed.err.index("expected time")
    assert printed.err.index("expected time") < printed.err.index("two rounds") < printed.err.index(" left")
    assert printed.out.count("completed  validation accuracy") == printed.out.count("completed  test accuracy") == 2


def test_added_method_shows_every_claimed_metric(shipped):
    metrics = ["probe_variance", "test_accuracy", "probe_variance"]
    claims = [{"says": "more", "metric": metric, "of": "plain", "above": "stale"} for metric in metrics]
    result, _ = run("card.columns=[]", f"card.claims={json.dumps(claims)}", add=["./mine.py:Mine"], only=["often"])
    table = result.summary_tables[0]
    assert table.header[3:] == ("test accuracy", "seeds")
    assert table.rows[2][3] == shipped.summary_tables[0].rows[0][1]


def test_traffic_counts_each_model_once_with_and_without_a_server(shipped):
    entries = "[{name: plain, strategy: fedavg}, {name: stale, strategy: {name: gossip, preset: plain}}]"
    everyone = "across={rate: [{name: often, participation: {kind: bernoulli, probabilities: 1}}]}"
    plain = ["card.tune=null", "card.published=[]", "probe=null", "card.columns=[test_accuracy, bytes_sent]"]
    result, _ = run(f"compare={entries}", everyone, *plain)
    # In 4 rounds, 4 clients each download and upload, or send to two neighbors, a model of 8 float32 values.
    assert {(record.entry, record.totals["bytes_sent"]) for record in result.records} == {
        (entry, 4 * 4 * 2 * 8 * 4) for entry in ("plain", "stale")
    }


def test_second_metric_gets_the_paired_differences_that_it_would_as_the_first(shipped):
    result, _ = run("card.columns=[test_loss, test_accuracy, probe_variance, bytes_sent]", record="results/tiny.jsonl")
    assert result.tables[-1].header == ("", "often", "seldom")
    assert result.tables[-1].rows == (("stale [true p]", *(table.rows[1][2] for table in shipped.summary_tables)),)


@pytest.mark.parametrize(("oracles", "marked"), [("[stale]", ["stale", "FedStale"]), ("[]", [])])
def test_added_method_that_reads_the_probabilities_joins_the_oracles(shipped, oracles, marked):
    added = ["fedstale", "fedstale:probabilities=estimated"]
    result, messages = run(f"card.oracles={oracles}", add=added, only=ONE_CELL)
    assert [row[0].split()[0] for row in result.summary_tables[0].rows if "(oracle)" in row[0]] == marked
    assert messages.count("oracle") == bool(marked)


@pytest.mark.ray
@pytest.mark.full
def test_added_method_trains_on_a_cluster_beside_the_quoted_baselines(shipped, cluster):
    result, messages = run(f"engine.address={cluster}", add=["./mine.py:Mine"], only=["often"])
    assert cluster in messages
    assert list_trained() == ["mine"] * 4
    plain, _, mine = result.summary_tables[0].rows
    assert [mine[1], *mine[3:]] == [plain[1], *plain[3:]]


def plan_added(method, *overrides, tune=()):
    """Return the strategies of an added method's trials, and the messages."""
    messages = []
    scenario = add_methods(load_paper_reproduction_card("tiny.yaml", overrides), [method], messages.append)
    label = scenario.origin.variants[-1].name
    runs = plan_card(scenario, added=[label], tune=tune).list_runs()
    return [run.scenario.strategy for run in runs if run.entry == label and run.trial], "\n".join(messages)


@pytest.mark.parametrize(
    ("method", "weighted", "weights", "is_reported"),
    full_except(
        [
            ("./mine.py:Mine", 2, "examples", True),
            ("fedavg:weights=uniform", 2, "uniform", False),
            ("fedavg", 1, "uniform", False),
            ("krum:f=0", 2, "uniform", True),
        ],
        0,
        3,
    ),
)
def test_added_method_minimizes_what_all_entries_do(shipped, method, weighted, weights, is_reported):
    overrides = [f"compare.{k}.strategy={{name: fedstale, weights: examples}}" for k in range(weighted)]
    strategies, messages = plan_added(method, *overrides)
    assert {strategy.weights for strategy in strategies} == {weights}
    assert ("weights: examples" in messages) == is_reported


@pytest.mark.parametrize(
    ("method", "tune", "rates"),
    full_except([("fedau", (), {1, 2}), ("fedyogi", (), {0.01, 0.02}), ("fedyogi", ["server_lr=3,4"], {3, 4})], 1),
)
def test_server_rates_follow_the_added_methods_default(shipped, method, tune, rates):
    strategies, _ = plan_added(method, "card.tune.grid={client.lr: [1], strategy.server_lr: [1, 2]}", tune=tune)
    assert {strategy.server_lr for strategy in strategies} == rates


@pytest.mark.needs("pdflatex")
def test_a_table_as_wide_as_the_benchmarks_fits_the_page_in_pdflatex(tmp_path):
    cells = {
        "": "FedAvg with 1/p (oracle)",
        "test accuracy": "0.5123 ± 0.012",
        "difference to FedAvg": "-0.00123 [-0.0123, +0.00987]",
        "rarest tenth": "0.4123 ± 0.061",
        "rounds to 0.45": "> 1000",
        "MB sent": "4,960.1",
        "MB stored": "25.3",
        "squared bias": "1.2e-05",
        "variance": "0.0034",
        "seeds": "4 + 1 diverged",
    }
    latex = render_latex(*stack_for_paper([Table("unequal", tuple(cells), (tuple(cells.values()),))]))
    assert all(name in latex for name in cells)
    page = rf"\documentclass{{article}}\usepackage{{booktabs}}\begin{{document}}{latex}\end{{document}}"
    (tmp_path / "paper.tex").write_text(page)
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"]
    assert "Overfull" not in subprocess.check_output(command, cwd=tmp_path, text=True)


@pytest.mark.full
def test_another_protocol_trains_the_baselines_again(shipped):
    _, messages = run(add=["mifa"], only=ONE_CELL, quick=True)
    assert "protocol" in messages
    assert list_trained() == ["plain"] * 4


def test_other_test_labels_change_no_tuned_setting_and_are_not_quoted(shipped):
    write_data("data.npz", flip=1)
    result, messages = run(add=["mifa"], only=["plain", "stale", "often"])
    assert "hash" in messages
    assert len(list_trained()) == 8
    assert result.comparison.tuning.as_json() == shipped.comparison.tuning.as_json()
    assert result.published_values[0]["mean"] == pytest.approx(1 - shipped.published_values[0]["mean"])


@pytest.mark.full
def test_diverged_runs_are_recorded_and_reported(shipped, capsys):
    command = "reproduce tiny.yaml --add fedavg:server_lr=1e38:client.lr=1000 --only often --record mine.jsonl -q"
    assert main([*command.split(), "--parallel=1"]) == 0
    trained = capsys.readouterr()
    assert "2 diverged" in trained.out
    assert trained.err.count(": diverged: ") == 2
    shutil.rmtree("runs")
    assert main(command.split()) == 0
    quoted = capsys.readouterr()
    assert quoted.out == trained.out
    assert "diverged" not in quoted.err
    assert not list_trained()


@pytest.mark.parametrize(
    ("options", "named"),
    full_except(
        [
            ("--add ./mine.py:Broken", "return 1 / 0"),
            ("--add fedprox --tune mu=1", "proximal_mu"),
            ("--add ./mine.py:Absent", "--add Absent"),
            ("--add fedavgg", "--add fedavgg"),
            ("--add fedau --tune cutoff=5,50", "--tune"),
            ("--add fedau --tune cutof=5", "cutoff"),
            ("--add fedau --tune beta=0.5", "beta"),
            ("--tune client.lr=1", "--add"),
            ("--only seed=9", "--only"),
            ("--record tiny.yaml", "tiny.yaml:1"),
            ("--set card.claims.0.setting=never", "card.claims.0.setting"),
            ("--set card.oracles=[sage]", "card.oracles.0"),
        ],
        0,
        1,
        3,
        5,
        7,
        8,
        9,
        10,
    ),
)
def test_mistakes_are_rejected_before_the_study_starts(shipped, capsys, options, named):
    assert main(["reproduce", "tiny.yaml", *options.split()]) == 2
    assert named in capsys.readouterr().err
    assert not Path("runs").exists()


@pytest.mark.full
def test_killed_card_continues_from_its_checkpoint(shipped):
    changes = ["rounds=300", "checkpoint={every: 50}", "card.tune=null", "probe=null", "evaluate.every=100"]
    part = [*ONE_CELL, "seed=1"]
    options = [*(f"--set={change}" for change in changes), *(f"--only={name}" for name in part), "--parallel=1"]
    with subprocess.Popen([sys.executable, "-m", "fedsim", "reproduce", "tiny.yaml", *options]) as process:
        while process.poll() is None and not [*Path("runs").glob("cards/tiny/*/checkpoints/*100/manifest.json")]:
            time.sleep(0.005)
        process.kill()
    assert not Path("runs/cards/tiny/runs.jsonl").exists()
    killed = json.loads(next(Path("runs").rglob(".run.json")).read_text())["run"]
    (resumed,) = run(*changes, only=part)[0].records
    (straight,) = run(*changes, only=part, out="other", overwrite=True)[0].records
    assert resumed.summary["run"] == killed
    assert (resumed.curves, resumed.totals) == (straight.curves, straight.totals)


def test_progress_counts_only_the_rounds_of_this_call(tmp_path):
    messages = []
    progress = Progress(messages.append, 100)
    (tmp_path / "rounds.csv").write_text("\n" * 21)
    progress.add(tmp_path, 50, resumes=True)
    progress.report()
    (tmp_path / "rounds.csv").write_text("\n" * 31)
    progress.report()
    progress.finish(tmp_path)
    assert [text.split()[:3] for text in messages] == [["0", "of", "80"], ["10", "of", "80"], ["30", "of", "80"]]


def test_progress_ignores_an_earlier_run_and_keeps_one_that_is_ending(tmp_path):
    messages = []
    progress = Progress(messages.append, 100)
    progress.add(tmp_path, 50, resumes=False)
    for rounds in (50, 10, 50):
        (tmp_path / "rounds.csv").write_text("\n" * (1 + rounds))
        progress.report()
    assert [text.split()[0] for text in messages] == ["0", "10", "50"]


def test_stored_bytes_count_only_the_updates_that_a_rule_keeps(shipped):
    added = ["fedstale_recent:beta=0", "fedstale_recent:max_age=2"]
    in_turn = "kind: schedule, cohorts: [[0], [1], [2], [3]], known_probabilities: [0.25, 0.25, 0.25, 0.25]"
    Path("tiny.yaml").write_text(CARD.replace("kind: bernoulli, probabilities: 0.9", in_turn))
    result, _ = run("card.tune=null", add=added, only=["often", "seed=1"])
    none, two = sorted(one.totals["bytes_stored"] for one in result.records if "recent" in one.entry)
    assert two - none == 2 * 8 * 4
