"""`fedsim.table` and `fedsim.figure`: a paper's tables and figures from stored runs."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from fedsim.analysis.output_guard import protect_runs
from fedsim.analysis.render import figures
from fedsim.analysis.render.html import page
from fedsim.analysis.render.latex import render_latex
from fedsim.analysis.render.markdown import render_markdown
from fedsim.analysis.render.text import render_csv, render_text
from fedsim.analysis.results.main_table import MainTable, TableOptions, build_table, find_accuracy_or_loss
from fedsim.analysis.results.measures import parse_table_target
from fedsim.analysis.results.own_runs import read_own_run
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.run_sources import load_scenario_argument, open_runs, read_run_folders
from fedsim.analysis.results.target_costs import measure_stored_runs
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.target_files import PLOT_WIDTH, build_target_answer
from fedsim.analysis.views.chart import MetricSubplot, drop_notes
from fedsim.analysis.views.curves import MetricCurvesFigure
from fedsim.analysis.views.main_table import tabulate, to_flat_frame, to_frame
from fedsim.analysis.views.target import plot_costs_and_uploads
from fedsim.core import ScenarioError
from fedsim.scenario.figure import BANDS, WIDTHS, Figure
from fedsim.system.owned_files import write_named_output, write_outputs

if TYPE_CHECKING:
    import matplotlib.figure

    from fedsim.scenario import Scenario
    from fedsim.store.database import RunRow, Store

log = logging.getLogger(__name__)
FigureFormat = Literal["pdf", "svg", "png", "html"]
FIGURE_FORMATS: tuple[FigureFormat, ...] = ("pdf", "svg", "png", "html")
FIGURE_FILE = "figure.pdf"
Names = str | Sequence[str] | None
FORMATS: dict[str, Callable[[MainTable], str]] = {
    "latex": lambda table: render_latex(tabulate(table), caption=table.options.caption),
    "markdown": lambda table: render_markdown(tabulate(table)),
    "csv": lambda table: render_csv(to_flat_frame(table)),
    "text": lambda table: render_text(tabulate(table)) + "\n",
}
_SUFFIXES = {"tex": "latex", "md": "markdown", "txt": "text"}


def table(
    runs: Any,
    *,
    rows: Names = None,
    columns: Names = None,
    metric: Names = None,
    spread: str = "sd",
    last: int = 1,
    at: str | int | None = None,
    target: str | float | None = None,
    baseline: str | None = None,
    better: str | None = None,
    where: Mapping[str, Any] | None = None,
    percent: bool = False,
    digits: int | None = None,
    bold: bool | Literal["unbeaten"] = True,
    marks: bool = True,
    rank: bool = False,
    caption: bool = False,
    format: str | None = None,
    out: str | os.PathLike[str] | None = None,
    store: str | None = None,
) -> Any:
    """Tabulate stored runs, with statistics over seeds in the cells.

    Parameters
    ----------
    runs : a study or its folder, a scenario file, a database, or a list of run ids, names or folders. The result of
        a study or run stands for its own runs, even if its folder has others.
    rows, columns : scenario keys or axes of `across`, the outermost first. `strategy` stands for the method. By default
        the methods are the rows, and the settings in which the runs differ are the columns.
    metric : one or several metrics. The default is the runs' main metric, such as test_accuracy.
    spread : "sd", "ci" (half the 95% confidence interval) or "none".
    last : the number of evaluations to average in each run.
    at : a budget, such as "round=50", "bytes=10MB" or "seconds=60". Later evaluations are ignored.
    target : a goal such as "test_accuracy=0.9", or "within=2%" of each run's final score. The table shows the rounds to
        it, and the speed-up over the baseline. With a clock or `within`, it adds the time and the devices' uploads.
    baseline : the method that the others are tested against. The default is the study's, or the first row.
    better : "higher" or "lower", for a metric that does not say which values are better.
    where : a value or a list of values by key. Other runs are left out.
    percent, digits : whether to show fractions in percent, and the number of decimals in text.
    bold, marks, rank : whether to show the best mean, significant paired differences, and each row's mean rank. With
        `bold="unbeaten"`, a mean is bold if no other method beats it, as in a study's own files.
    caption : whether LaTeX typesets the notes below the table. Otherwise they are only comments.
    format : "latex", "markdown", "csv" or "text", to get text instead of a DataFrame.
    out : a file to write, whose name ends in .tex, .md, .csv or .txt.
    store : the results database, for runs that are given by id or name.

    Returns
    -------
    A DataFrame with unrounded numbers, or the text in `format`. The frame's column levels are the keys in `columns`,
    `metric` and `statistic`. The statistics are mean, sd or ci, seeds, best, p, p_holm, note and speedup.

    Raises
    ------
    ScenarioError : a key or metric is unknown, or a cell would average runs that differ in more than the seed, or a
        result's runs are gone.

    Examples
    --------
    ::

        frame = fedsim.table("study", columns="data.partition.alpha", percent=True, out="main.tex")
        frame.xs("mean", axis=1, level="statistic")
    """
    path = None if out is None else Path(out)
    kind = choose_format(format, path)
    options = TableOptions(
        rows=_split_names(rows),
        columns=_split_names(columns),
        metrics=_split_names(metric),
        spread=spread,
        last=last,
        at=None if at is None else str(at),
        target=None if target is None else str(target),
        baseline=baseline,
        better=better,
        percent=percent,
        digits=digits,
        bold=bold,
        marks=marks,
        rank=rank,
        caption=caption,
    )
    items = _list_items(runs)
    with _open_items(items, store, load_scenario_argument(_list_arguments(items))) as (database, found):
        selected = RunSet(database, found, _list_wanted_values(where))
        shown = build_table(selected, options)
        exported = _add_expected_metric(selected, shown) if format is None or kind == "csv" else shown
    result = exported if kind == "csv" else shown
    if path is not None:
        protect_runs(path, found)
        write_named_output(path, FORMATS[kind](result).encode())
    return to_frame(exported) if format is None else FORMATS[kind](result)


def _add_expected_metric(runs: RunSet, table: MainTable) -> MainTable:
    """Keep the columns that programs look up in a default table, after those of the main metric."""
    options = table.options
    # A further metric would change the mean rank.
    if options.metrics or options.target is not None or options.rank:
        return table
    main = table.measures[0].metric
    expected = find_accuracy_or_loss(runs)
    return table if expected in ("", main) else build_table(runs, replace(options, metrics=[main, expected]))


def figure(
    runs: Any,
    *,
    x: str | None = None,
    y: Names = None,
    panels: Names = None,
    band: str | None = None,
    smooth: int | None = None,
    last: int | None = None,
    percent: bool | None = None,
    xlim: Sequence[float] | None = None,
    ylim: Sequence[float] | None = None,
    title: str | None = None,
    xlabel: str | None = None,
    ylabel: str | None = None,
    width: str | None = None,
    target: str | float | None = None,
    where: Mapping[str, Any] | None = None,
    out: str | os.PathLike[str] | None = None,
    store: str | None = None,
) -> matplotlib.figure.Figure:
    """Plot stored runs for a paper, with one curve per method and a band over seeds.

    Parameters
    ----------
    runs, where, store : as in `table`.
    x, y, panels, band, smooth, percent, xlim, ylim, title, xlabel, ylabel, width : as in the `figure:` section,
        which gives the defaults if `runs` is a scenario file.
    last : another name for `smooth`. A table and a figure with the same `last` show the same final values.
    target : a goal as in `table`. The figure then shows what it costs to reach it, in place of the curves. Of the other
        options, `y` chooses its metric, and `last` and `title` apply.
    out : a file to write, whose name ends in .pdf, .svg, .png or .html. Its notes go to NAME.caption.txt.

    Returns
    -------
    The Matplotlib figure. It is not registered with pyplot. Its `get_label()` returns the caption.

    Raises
    ------
    ScenarioError : a key, a metric or an option is invalid.

    Examples
    --------
    ::

        figure = fedsim.figure("study", x="data.partition.alpha", band="sd", percent=True)
        figure.axes[0].axhline(90)
        figure.savefig("alpha.pdf")
    """
    kind = None if out is None else choose_figure_format(Path(out))
    if last is not None and smooth not in (None, last):
        raise ScenarioError(f"last: is another name for smooth, but they are {last} and {smooth}; remove one")
    smooth = smooth if last is None else last
    options = {"x": x, "y": y, "panels": panels, "band": band, "smooth": smooth, "percent": percent, "width": width}
    labels = {"title": title, "xlabel": xlabel, "ylabel": ylabel}
    given = {**options, **labels, "xlim": xlim, "ylim": ylim}
    if target is not None:
        return _draw_costs(runs, where, store, given, str(target), None if out is None else Path(out))
    with open_figure(runs, where, store, given) as curves:
        if out is not None and kind is not None:
            protect_runs(Path(out), (run.row for run in curves.runs.runs))
            figures.write_figure(Path(out), render_figure(curves, kind), curves.panels, is_named_by_user=True)
        if curves.excluded_runs_note:
            log.warning("excluded runs: %s", curves.excluded_runs_note)
        return draw_figure(curves)


def _draw_costs(
    runs: Any,
    where: Mapping[str, Any] | None,
    store: str | None,
    options: Mapping[str, Any],
    text: str,
    out: Path | None,
) -> matplotlib.figure.Figure:
    from fedsim.analysis.render.layout import draw_screen_figure, save_figure

    target = parse_table_target(text, "--target")
    if unused := [key for key, value in options.items() if value and key not in ("y", "smooth", "title")]:
        raise ScenarioError(f"--{unused[0]}: applies to curves, but --target draws costs; remove one")
    kind = None if out is None else choose_figure_format(out)
    if kind == "html":
        raise ScenarioError("--out: an HTML figure does not support --target; write a .pdf, .svg or .png")
    with open_figure(runs, where, store, options) as curves:
        target = replace(target, metric=target.metric or curves.metrics[0])
        costs = measure_stored_runs(curves.runs, target, "--target", curves.config.smooth)
        plots = plot_costs_and_uploads(costs)
        if not plots:
            raise ScenarioError(f"--target: no method reaches {costs.target}; choose an easier target")
        drawn = draw_screen_figure(options["title"] or "", plots, 1, PLOT_WIDTH)
        drawn.set_label(render_text(build_target_answer(costs)))
    if out is not None and kind is not None:
        protect_runs(out, (run.row for run in curves.runs.runs))
        write_named_output(out, save_figure(drawn, kind, plots[0].title))
        write_outputs(out.parent, {f"{out.stem}.caption.txt": f"{drawn.get_label()}\n"})
    return drawn


def choose_format(name: str | None, out: Path | None) -> str:
    """Return the name of the format that was requested, or that the file's extension implies."""
    given = name or ("text" if out is None else out.suffix.lower().removeprefix("."))
    if (chosen := _SUFFIXES.get(given, given)) in FORMATS:
        return chosen
    if name:
        raise ScenarioError(f"--format: must be one of {', '.join(FORMATS)}, got {name!r}")
    raise ScenarioError(f"--out {out}: the file name must end in .tex, .md, .csv or .txt")


def choose_figure_format(out: Path) -> FigureFormat:
    """Return the format that a file's extension implies."""
    kind = next((suffix for suffix in FIGURE_FORMATS if out.suffix.lower() == f".{suffix}"), None)
    if kind is None:
        raise ScenarioError(f"--out {out}: the file name must end in .pdf, .svg, .png or .html")
    return kind


@contextmanager
def open_figure(
    runs: Any, where: Mapping[str, Any] | None, store: str | None, options: Mapping[str, Any]
) -> Iterator[MetricCurvesFigure]:
    """Yield the figure of some runs. The `options` that are not None replace those of the `figure:` section."""
    items = _list_items(runs)
    scenario = load_scenario_argument(_list_arguments(items))
    given = {key: value for key, value in options.items() if value is not None}
    given |= {key: tuple(given[key]) for key in ("xlim", "ylim") if key in given}
    given |= {"y": _split_names(given["y"]) or None} if "y" in given else {}
    given |= {"panels": ",".join(_split_names(given["panels"]) or ())} if "panels" in given else {}
    config = replace((scenario and scenario.figure) or Figure(), **given)
    problems = [f"--{key}: {text}" for key, text in config.find_problems()]
    for key, value, allowed in (("width", config.width, WIDTHS), ("band", config.band, BANDS)):
        if value is not None and value not in allowed:
            problems.append(f"--{key}: must be one of {', '.join(allowed)}, got {value!r}")
    if config.smooth < 1:
        problems.append(f"--smooth: must be at least 1, got {config.smooth}")
    if problems:
        raise ScenarioError("\n".join(problems))
    with _open_items(items, store, scenario) as (database, found):
        yield MetricCurvesFigure(database, tuple(found), config, _list_wanted_values(where))


def render_figure(curves: MetricCurvesFigure, kind: FigureFormat, only: MetricSubplot | None = None) -> bytes:
    """Return a figure, or `only` one of its subplots, as a file. PDF and SVG figures are sized for a paper."""
    config = curves.config
    panels = curves.panels if only is None else [only]
    if kind == "png":
        return figures.render_panels_png(curves.title, drop_notes(panels))
    if kind != "html":
        return figures.render_vector_figure(curves.title, panels, kind, config.width, config.title)
    given = [f"--{name}" for name in ("xlim", "ylim", "ylabel") if getattr(config, name) is not None]
    if panels[0].x.ticks:
        given.append("a setting as --x")
    if given:
        raise ScenarioError(f"--out: an HTML figure does not support {given[0]}; write a .pdf, .svg or .png")
    return page(curves.title, panels).encode()


def draw_figure(curves: MetricCurvesFigure) -> matplotlib.figure.Figure:
    """Return the figure as `render_figure` writes it to a PDF."""
    from fedsim.analysis.render.layout import draw_paper_figure

    return draw_paper_figure(curves.panels, curves.config.width, curves.config.title)


def write_study_figure(folder: Path, runs: Iterable[RunResult], config: Figure) -> None:
    """Plot the metric curves of a comparison or sweep to figure.pdf. Log a warning if no run has a requested metric."""
    rows = tuple(read_run_folders(run.folder for run in runs))
    try:
        curves = MetricCurvesFigure(None, rows, config)
        figures.write_figure(folder / FIGURE_FILE, render_figure(curves, "pdf"), curves.panels)
    except ScenarioError as error:  # Training has finished, so this should not fail the command.
        log.warning("%s was not written: %s", FIGURE_FILE, error)


def _split_names(names: Names) -> tuple[str, ...] | None:
    if names is None:
        return None
    texts = [names] if isinstance(names, str) else names
    return tuple(name.strip() for text in texts for name in text.split(",") if name.strip())


def _list_items(runs: Any) -> list[Any]:
    is_list = isinstance(runs, Iterable) and not isinstance(runs, str | os.PathLike)
    return [*runs] if is_list else [runs]


def _list_arguments(items: Sequence[Any]) -> list[str]:
    return [os.fspath(getattr(item, "folder", item)) for item in items]


@contextmanager
def _open_items(
    items: Sequence[Any], store: str | None, scenario: Scenario | None
) -> Iterator[tuple[Store | None, list[RunRow]]]:
    """Yield `open_runs`, but of a result only its own runs, whatever else its folder holds by now."""
    own: dict[str, RunRow] = {}
    others = []
    for item in items:
        try:
            rows = _read_runs_of_result(item)
        except ScenarioError:
            if store is None:
                raise
            # The database that the user names may have outlived the folders.
            others += [outcome.summary["run"] for outcome in _list_outcomes(item) if "run" in outcome.summary]
            continue
        if rows is None:
            others.append(item)
        own |= {row.run: row for row in rows or ()}
    if own and not others:
        yield None, [*own.values()]
        return
    with open_runs(_list_arguments(others), store, scenario) as (database, found):
        yield database, [*own.values(), *(row for row in found if row.run not in own)]


def _read_runs_of_result(item: Any) -> list[RunRow] | None:
    if hasattr(item, "_read_own_runs"):
        rows: list[RunRow] | None = item._read_own_runs()
        return rows
    outcomes = _list_outcomes(item)
    if not outcomes or any(outcome.curves is not None for outcome in outcomes):
        return None
    return [*map(read_own_run, outcomes)]


def _list_outcomes(item: Any) -> list[RunResult]:
    """Return the runs of a comparison, a sweep or a single run. A path or a name has none."""
    if isinstance(item, RunResult):
        return [item]
    if hasattr(item, "folder") and hasattr(item, "summary") and hasattr(item, "status"):
        return [RunResult(Path(item.folder), item.status, item.summary)]
    parts = getattr(item, "entries", None) or getattr(item, "points", None) or ()
    return [part.outcome for part in parts if isinstance(getattr(part, "outcome", None), RunResult)]


def _list_wanted_values(where: Mapping[str, Any] | None) -> dict[str, list[Any]]:
    return {key: [*value] if isinstance(value, list | tuple | set) else [value] for key, value in (where or {}).items()}
