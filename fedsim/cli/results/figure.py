"""`fedsim figure`: plot the metrics of existing runs for a paper."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

if TYPE_CHECKING:
    from fedsim.scenario import Scenario
    from fedsim.scenario.figure import Figure
    from fedsim.store.database import RunRow


def figure(
    what: Annotated[
        list[str], typer.Argument(help="A scenario file whose runs to plot, or run ids, names or folders.")
    ],
    out: Annotated[Path, typer.Option(help="The file to write: .pdf, .svg, .png or .html.")] = Path("figure.pdf"),
    x: Annotated[
        str | None,
        typer.Option("--x", help="The x axis: round, or a metric such as virtual_s, client_updates or bytes_up."),
    ] = None,
    y: Annotated[
        str | None, typer.Option("--y", help="Metrics to plot, one panel each: test_accuracy,test_loss.")
    ] = None,
    panels: Annotated[
        str | None, typer.Option(help="Draw one panel per value of this scenario key, e.g. data.partition.alpha.")
    ] = None,
    width: Annotated[str | None, typer.Option(help="The figure's width in a two-column paper: column or text.")] = None,
    each: Annotated[bool, typer.Option("--each", help="Write one file per panel.")] = False,
    store: Annotated[
        str | None,
        typer.Option(help="The results database; default: the scenario's or first run folder's, or runs/fedsim.db."),
    ] = None,
) -> None:
    """Plot metrics against rounds, time or bytes, with one curve per strategy or variant and a band over seeds.

    Options that you omit are taken from the `figure:` section of the scenario file.

    Examples
    --------
    fedsim figure runs/short --y test_accuracy,test_loss --out figure.pdf
    """
    from fedsim.analysis.curves.plot import FIGURE_FORMATS, MetricCurvesFigure
    from fedsim.analysis.frames import choose_results_database, open_database_for_reading, select_runs
    from fedsim.core import ScenarioError
    from fedsim.system.files import atomic_write

    kind = next((suffix for suffix in FIGURE_FORMATS if out.suffix.lower() == f".{suffix}"), None)
    if kind is None:
        raise ScenarioError(f"--out {out}: the file name must end in .pdf, .svg, .png or .html")
    names = None if y is None else tuple(name.strip() for name in y.split(",") if name.strip())
    scenario = _load_scenario_argument(what)
    config = _override_figure_settings(
        None if scenario is None else scenario.figure, {"x": x, "y": names, "panels": panels, "width": width}
    )
    scenario_store = None if scenario is None else scenario.metrics.store
    with open_database_for_reading(choose_results_database(what, store or scenario_store)) as database:
        rows = (
            select_runs(database.runs(), what)
            if scenario is None
            else _find_runs_of_scenario(database.runs(), scenario.name)
        )
        curves = MetricCurvesFigure(database, tuple(rows), config)
        parts, excluded = curves.render_panels(kind) if each else {"": curves.render(kind)}, curves.excluded_runs_note
    for panel_name, content in parts.items():
        path = out.with_stem(f"{out.stem}-{panel_name}") if panel_name else out
        atomic_write(path, content)
        typer.echo(f"{path}: {len(rows)} run{'s' * (len(rows) > 1)}")
    if excluded:
        typer.echo(f"excluded runs: {excluded}", err=True)


def _load_scenario_argument(arguments: list[str]) -> Scenario | None:
    """Load the scenario file given to `fedsim figure`. Return None if the user named runs instead of a file."""
    from fedsim.core import ScenarioError
    from fedsim.scenario import load

    files = [argument for argument in arguments if argument.endswith((".yaml", ".yml"))]
    if files and len(arguments) > 1:
        raise ScenarioError(f"expected either one scenario file or a list of runs, got {' '.join(arguments)}")
    return load(files[0]) if files else None


def _override_figure_settings(configured: Figure | None, options: dict[str, Any]) -> Figure:
    """Return the scenario's figure settings, overridden by the command-line options."""
    from dataclasses import replace

    from fedsim.core import ScenarioError
    from fedsim.scenario.figure import WIDTHS, Figure

    config = replace(configured or Figure(), **{key: value for key, value in options.items() if value is not None})
    if config.width not in (None, *WIDTHS):
        raise ScenarioError(f"--width: must be {' or '.join(WIDTHS)}, got {config.width!r}")
    return config


def _find_runs_of_scenario(rows: list[RunRow], name: str) -> list[RunRow]:
    """Return the runs of the named scenario, including those of its comparisons and sweeps."""
    from fedsim.core import ScenarioError

    matches = [row for row in rows if row.name == name or row.name.startswith(f"{name}: ")]
    if not matches:
        raise ScenarioError(f"{name}: the database has no run of this scenario; run it first with `fedsim run`")
    return matches
