"""Generate the cards' reports, and the marked blocks of other pages, from the results in `docs/cards`.

python docs/papers.py                          regenerate the pages
python docs/papers.py runs/cards/NAME ...      save these results first
"""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from enum import StrEnum
from math import isnan, nan
from pathlib import Path
from typing import Any

import numpy as np
from card_reports import (
    REPORTS,
    format_card,
    format_missing_cards,
    format_not_run,
    format_overview,
    format_saved_table,
    format_time,
)
from fleets import DEEPER, FLEETS, SIMULATED, read_settings, tabulate_gains, tabulate_losses, tabulate_methods
from gain_figure import describe_margins, draw_gains
from misses import CHANGES, OVERRIDES, PREDICTIONS, format_predictions, format_smoothed_first_runs
from muon_table import tabulate_muon, tabulate_starts
from rare_clients import (
    AVERAGED,
    FLEET,
    FOCUS,
    REMEDIES,
    SERIES,
    TASKS,
    draw_differences,
    read_columns,
    tabulate,
    tabulate_averaged,
    tabulate_fleet,
    tabulate_focus,
    tabulate_gossip,
    tabulate_margins,
    tabulate_recent,
    tabulate_remedies,
)
from untuned import draw_untuned, read_fleets, read_new_tasks, tabulate_contests, tabulate_rates

from fedsim.analysis.cards.files import JSON_FILE
from fedsim.analysis.cards.records import RECORDS_FILE, read_records
from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.render.markdown import join_cells
from fedsim.analysis.results.methods import assign_styles
from fedsim.analysis.views.chart import AxisOptions, Line, Plot
from fedsim.study.cards.reproduce import list_builtin_cards
from fedsim.system.json_records import format_json_records

FOLDER = Path(__file__).parent
SAVED_RESULTS = FOLDER / "cards"
FEDVARP = "jhunjhunwala2022-cifar10"
SOURCES = {
    "flamby-heart": "FLamby",
    FEDVARP: "FedVARP",
    "jhunjhunwala2022-shakespeare": "FedVARP's Shakespeare",
    "fedstale-carbon-mnist": "FedStale's logs",
    "wang2024-cifar10": "FedAU",
    "rodio2024-mnist": "FedStale",
    "tian2024-mnist": "Tian et al.",
    "mcmahan2017-mnist": "McMahan et al.",
    "mcmahan2017-shakespeare-windows": "McMahan's Shakespeare",
    "opacus-mnist": "Opacus",
    "karimireddy2022-mnist": "Karimireddy et al.",
    "li2022-fashion": "Flower's NIID-Bench",
    "guo2025-mnist": "Guo et al.",
    "pfllib-fashion": "PFLlib",
    "ying2025-cifar10": "FOCUS's log",
}
"""The cards on the page of published numbers, each with the protocol that got the first verdict."""
Result = Mapping[str, Any]
MATCHES = ("met", "within")
MARKED_PAGES = (
    "explanation/published-numbers.md",
    "explanation/rare-clients.md",
    "../scenarios/cards/claims.md",
    "../scenarios/cards/benchmark.md",
    "../scenarios/cards/published-numbers.md",
    "../scenarios/cards/untuned.md",
    "../README.md",
)
"""Written pages, in which the text between `<!-- NAME -->` and `<!-- end -->` is generated."""


class Outcome(StrEnum):
    """How a whole experiment compares with its published values."""

    MET = "matches"
    BOUNDED = "meets upper bounds"
    CHANGED = "**missed**; matches after a change"
    MISSED = "**missed**"


def save_results(folders: Sequence[str]) -> None:
    """Copy the result file of each given `fedsim reproduce` output folder to `docs/cards`."""
    SAVED_RESULTS.mkdir(exist_ok=True)
    for folder in folders:
        path = Path(folder) / JSON_FILE
        result = json.loads(path.read_text())
        name = result["card"]
        overrides = [*OVERRIDES.get(name, ())]
        is_changed = result["form"] != "full" or result["changed"] != overrides or result["added"]
        tabulated = (*SOURCES, *OVERRIDES, *TASKS, *SERIES, FLEET, *FLEETS, DEEPER, FOCUS, *AVERAGED, *REMEDIES)
        if (name in tabulated or name.startswith("untuned")) and is_changed:
            command = " --set ".join([f"fedsim reproduce {name}", *overrides])
            sys.exit(f"{path}: is not the result of `{command}`; add no --quick, --set, --seeds or --add to that")
        if name in SOURCES and not any(table["metric"] in ("published", "summary") for table in result["tables"]):
            sys.exit(f"{path}: has no summary; repeat the command with the same --record and a new --out")
        (SAVED_RESULTS / f"{name}.json").write_text(format_json_records(result), "utf-8")
        if name in TASKS:
            draw_differences(read_columns(_read_results(), TASKS), FOLDER / "figures" / "rare-clients.png")
        if name == FEDVARP:
            records = list_builtin_cards()[name].parent / "results" / f"{name}.jsonl.xz"
            draw_curves(result, [records, Path(folder, RECORDS_FILE)], FOLDER / "figures" / f"{name}.png")
        if name in (*FLEETS, SIMULATED):
            draw_gains(read_settings(_read_results()), FOLDER / "figures" / "gain-by-label-shift.png")
        if name in FLEETS or name.startswith("untuned-"):
            draw_untuned(FOLDER / "figures" / "untuned.png")


def _read_results() -> dict[str, Result]:
    # Sort without the suffix, so that a card comes before its variants, which link to it for their source.
    paths = sorted(SAVED_RESULTS.glob("*.json"), key=lambda path: path.stem)
    return {path.stem: json.loads(path.read_text()) for path in paths}


def draw_curves(result: Result, files: Sequence[Path], path: Path) -> None:
    """Draw each entry's mean accuracy over the published points."""
    records = {key: record for file in files for key, record in read_records(file).items()}
    used = (records[run["setting"], run["entry"], run["protocol"], run["data"]] for run in result["runs"])
    runs = [run for run in used if run.trial is None and not run.exit_code]
    names = {"fedavg": "FedAvg", "fedvarp": "FedVARP", "mifa": "MIFA", "scaffold": "SCAFFOLD"}
    styles, lines = assign_styles(names.values()), []
    # Some published points coincide, so each entry has its own shape.
    for (label, name), shape in zip(names.items(), "so^v", strict=True):
        rounds, accuracy = np.mean([run.curves["test_accuracy"] for run in runs if run.entry == label], axis=0)
        lines.append(Line(rounds, 100 * accuracy, name, styles[name]))
        for point in result["published"]:
            if (point["of"], point["metric"]) == (label, "test_accuracy"):
                lines.append(Line(point["at"] or rounds[-1], 100 * point["value"], "", styles[name], shape))
    plot = Plot("fedsim (lines) and the paper (points)", AxisOptions("round"), AxisOptions("test accuracy (%)"), lines)
    path.write_bytes(render_panels_png("", [plot], width=6.4))


def build_pages() -> dict[str, str]:
    """Return the text of each page, keyed by its path relative to `docs`."""
    results = [*_read_results().values()]
    recorded = {result["card"]: result for result in results if "runs" in result}
    missing = [name for name in list_builtin_cards() if name not in {result["card"] for result in results}]
    settings = read_settings(recorded)
    blocks = {
        "claims": format_overview(results),
        "not run": format_missing_cards(missing),
        "experiments": _format_experiments(recorded),
        "published": _format_published(recorded),
        "undertuned": describe_margins(settings),
        "gains": join_cells(*tabulate_gains(settings)),
        "losses": join_cells(*tabulate_losses(settings)),
        "muon": join_cells(*tabulate_muon(settings)),
        "starting values": join_cells(*tabulate_starts(settings)),
        "methods": join_cells(*tabulate_methods(settings)),
        "untuned fleets": join_cells(*tabulate_contests(read_fleets())),
        "untuned tasks": join_cells(*tabulate_contests(read_new_tasks())),
        "untuned rates": join_cells(*tabulate_rates()),
        "headline numbers": _count_experiments(recorded),
        "changed": _format_changes(recorded),
        "first runs smoothed": format_smoothed_first_runs(),
        **{block: format_predictions(block) for block in PREDICTIONS},
        "unpublished": _format_unpublished(recorded),
        "fleet": join_cells(*tabulate_fleet(recorded)),
        "recent": join_cells(*tabulate_recent(recorded)),
        "remedies": join_cells(*tabulate_remedies(recorded)),
        "averaged": join_cells(*tabulate_averaged(recorded)),
        "results": join_cells(*tabulate(read_columns(recorded, TASKS))),
        "margins": join_cells(*tabulate_margins(read_columns(recorded, TASKS))),
        "focus": join_cells(*tabulate_focus(recorded)),
        "gossip": join_cells(*tabulate_gossip(recorded)),
        "series": join_cells(*tabulate(read_columns(recorded, SERIES))),
    }
    marked = re.compile(rf"<!-- ({'|'.join(blocks)}) -->\n.*?<!-- end -->", re.DOTALL)
    pages = {
        page: marked.sub(
            lambda m: f"<!-- {m[1]} -->\n{blocks[m[1]].strip()}\n\n<!-- end -->", (FOLDER / page).read_text()
        )
        for page in MARKED_PAGES
    }
    for result in results:
        pages[f"{REPORTS}/{result['card']}.md"] = "\n\n".join(format_card(result, results)).strip() + "\n"
    return pages


def _format_published(results: Mapping[str, Result]) -> str:
    """Format a row for each entry and metric that has a tolerance."""
    rows = []
    for name, source in SOURCES.items():
        result = results[name]
        groups: dict[tuple[str, str], list[Result]] = {}
        for number in result["published"]:
            if number["tolerance"] is not None:
                groups.setdefault((number["of"], number["metric"]), []).append(number)
        for (entry, metric), numbers in groups.items():
            first = numbers[0]
            verdicts = [_judge(number) for number in numbers]
            verdicts = verdicts[:1] if len(set(verdicts)) == 1 else verdicts
            is_weak = all(_is_met_by_fedavg(number, result["published"]) for number in numbers)
            is_changed = any(not isnan(_measure_again(name, number)) for number in numbers)
            rows.append(
                (
                    source,
                    entry + {"rounds_to_target": ", rounds", "dp_epsilon": ", epsilon"}.get(metric, ""),
                    *(", ".join(_format_value(metric, number[key]) for number in numbers) for key in ("value", "mean")),
                    re.sub("missed|outside", r"**\g<0>**", ", ".join(verdicts)) + " †" * is_weak + " ‡" * is_changed,
                    "at most" if first["at_most"] else _format_value(metric, first["tolerance"]),
                    str(first["seeds"] or "–"),
                    format_time([run for run in result["runs"] if run["entry"] == entry]),
                    f"`{name}`",
                )
            )
    header = ("source", "entry", "published", "fedsim", "verdict", "tolerance", "seeds", "time", "card")
    return join_cells(header, rows, ())


def _judge(number: Result) -> str:
    """Return the card's verdict. A single seed gets none, and is only within its tolerance or outside it."""
    excess = number["mean"] - number["value"]
    is_close = (excess if number["at_most"] else abs(excess)) <= number["tolerance"]
    return number["verdict"] or ("within" if is_close else "outside")


def _is_met_by_fedavg(number: Result, numbers: Sequence[Result]) -> bool:
    """Return whether another method's met value has FedAvg's result within its tolerance."""
    if number["of"] == "fedavg" or _judge(number) not in MATCHES:
        return False
    alike = (other for other in numbers if all(other[key] == number[key] for key in ("metric", "setting", "at")))
    return any(
        other["of"] == "fedavg" and abs(other["mean"] - number["value"]) <= number["tolerance"] for other in alike
    )


def _list_tested(result: Result) -> list[Result]:
    return [number for number in result["published"] if number["tolerance"] is not None]


def _measure_again(name: str, number: Result) -> float:
    """Return fedsim's value in the changed comparison, or NaN if there is none."""
    _, measures = CHANGES.get(name, ("", {}))
    measure = measures.get((number["of"], number["at"]))
    return nan if measure is None else measure.compute() / 100


def _judge_again(name: str, number: Result) -> str:
    """Judge the changed comparison by the first tolerance. Without a result, the first verdict stands."""
    mean = _measure_again(name, number)
    return _judge(number if isnan(mean) else {**number, "mean": mean, "verdict": ""})


def _format_changes(results: Mapping[str, Result]) -> str:
    rows = []
    for name, (change, measures) in CHANGES.items():
        numbers = {(number["of"], number["at"]): number for number in _list_tested(results[name])}
        for entry, at in measures:
            number = numbers[entry, at]
            mean = _measure_again(name, number)
            rows.append(
                (
                    SOURCES[name],
                    f"{entry}, round {at}" if isinstance(at, int) else entry,
                    f"{100 * number['value']:.1f}",
                    f"{100 * number['mean']:.1f}, {_judge(number)}",
                    change,
                    "not run" if isnan(mean) else f"{100 * mean:.1f}, {_judge_again(name, number)}",
                )
            )
    return join_cells(("source", "entry", "published", "first verdict", "changed afterward", "result"), rows, ())


def _judge_experiments(results: Mapping[str, Result]) -> dict[str, Outcome]:
    """Judge each card that has published values once, however many it has."""
    outcomes = {}
    for name in SOURCES:
        numbers = _list_tested(results[name])
        if any(_judge_again(name, number) not in MATCHES for number in numbers):
            outcomes[name] = Outcome.MISSED
        elif any(_judge(number) not in MATCHES for number in numbers):
            outcomes[name] = Outcome.CHANGED
        elif any(not number["at_most"] for number in numbers):
            outcomes[name] = Outcome.MET
        elif numbers:
            outcomes[name] = Outcome.BOUNDED
    return outcomes


def _format_experiments(results: Mapping[str, Result]) -> str:
    rows = []
    for name, outcome in _judge_experiments(results).items():
        numbers = _list_tested(results[name])
        matches = sum(_judge(number) in MATCHES for number in numbers)
        seeds = min(number["seeds"] for number in numbers)
        link = f"[`{name}`](../{REPORTS}/{name}.md)"
        rows.append((SOURCES[name], f"{matches} of {len(numbers)}", str(seeds), outcome, link))
    return join_cells(("source", "values within tolerance", "seeds", "outcome", "card"), rows, ())


def _count_experiments(results: Mapping[str, Result]) -> str:
    counts = Counter(_judge_experiments(results).values())
    return (
        f"Of [{counts.total()} published experiments](docs/explanation/published-numbers.md) that we repeated, "
        f"{counts[Outcome.MET]} match within tolerances fixed beforehand,\n"
        f"{counts[Outcome.BOUNDED]} can only be checked in one direction, "
        f"{counts[Outcome.CHANGED]} matched only after we changed the test, and {counts[Outcome.MISSED]} still miss."
    )


def _format_unpublished(results: Mapping[str, Result]) -> str:
    """Format the entries that ran in the cards without a published value."""
    parts = []
    for name, source in SOURCES.items():
        if not results[name]["published"]:
            entries = {run["entry"] for run in results[name]["runs"]}
            (table,) = (table for table in results[name]["tables"] if table["metric"] == "summary")
            rows = [row for row in table["rows"] if row[0] in entries]
            parts.append(format_saved_table(table | {"title": f"{source}: {name}", "rows": rows}))
            parts += filter(None, [format_not_run(results[name])])
    return "\n\n".join(parts)


def _format_value(metric: str, value: object) -> str:
    if not isinstance(value, int | float):
        return "–"
    return {"rounds_to_target": f"{value:,.0f}", "dp_epsilon": f"{value:.2f}"}.get(metric, f"{100 * value:.1f}")


if __name__ == "__main__":
    save_results(sys.argv[1:])
    for file, content in build_pages().items():
        (FOLDER / file).write_text(content)
