"""`fedsim participation fit`: print the `participation:` section that comes closest to a trace."""

from __future__ import annotations

from pathlib import Path

import typer

from fedsim.analysis.views.schedule import chart_fit
from fedsim.cli.scenario.clients import load_clients
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation import trace_fitting
from fedsim.participation.traces.nesting import find_traces
from fedsim.participation.traces.replay import AvailabilityTraceProcess
from fedsim.scenario import load
from fedsim.system.owned_files import write_named_output
from fedsim.system.terminal import escape_control_characters


def show_fit(
    trace: str | None, kind: str | None, round_s: float | None, rounds: int | None, out: Path | None, set: list[str]
) -> None:
    """Print the fitted process with its errors, and with `out` plot it beside the trace."""
    if trace is None:
        raise ScenarioError("fit: the trace file is missing; use `fedsim participation fit TRACE --kind markov`")
    if kind is None:
        raise ScenarioError(f"--kind: is required with `fit`; choose from {', '.join(trace_fitting.FIT_FUNCTIONS)}")
    if round_s is not None and not 0 < round_s < float("inf"):
        raise ScenarioError(f"--round-s: must be positive, got {round_s:g}")
    if out is not None and (out.suffix.lower() != ".png" or out.is_dir()):
        raise ScenarioError(f"--out: the file name must end in .png, got {out}")
    available, description = _read_availability(trace, round_s, set)
    if rounds is not None and rounds < len(available):
        available = available[:rounds]
        description = f"the first {rounds:,} of {description}"
    fitted = trace_fitting.fit_process_to_trace(kind, available)
    clients = f"{available.shape[1]:,} clients, {100 * available.mean():.3g} % present"
    typer.echo(f"# {escape_control_characters(trace)}: {description}, {clients}")
    for name, error in fitted.errors.items():
        typer.echo(f"# {name}: {'' if name.startswith('share') else '+- '}{error:.3g}")
    if fitted.misfits:
        typer.echo("\n#   ".join(["# warning: the fit is poor, so prefer `kind: trace`:", *fitted.misfits]))
    typer.echo(f"participation: {fitted.yaml}")
    if out is not None:
        from fedsim.analysis.render.figures import render_panels_png

        process = fitted.config.process(EnvironmentInfo(0, available.shape[1]))
        charts = [*chart_fit({"trace": available, "fit": trace_fitting.sample_availability(process, len(available))})]
        write_named_output(out, render_panels_png(f"{Path(trace).name} and its {kind} fit", charts, columns=2))
        typer.echo(f"# picture: {out}")


def _read_availability(
    file: str, round_s: float | None, set: list[str]
) -> tuple[trace_fitting.AvailabilityMatrix, str]:
    if file.lower().endswith((".yaml", ".yml")):
        trace = _find_only_trace(file, set)
        return trace_fitting.sample_stretch(trace, round_s or trace.round_s)
    if set:
        raise ScenarioError("--set: applies only if `fit` gets a scenario")
    try:
        return trace_fitting.read_trace_availability(Path(file), round_s)
    except ScenarioError as error:
        if "`" not in str(error):
            raise
        raise ScenarioError(f"{error}\nTo set a key, give `fit` a scenario with `kind: trace`.") from error


def _find_only_trace(file: str, set: list[str]) -> AvailabilityTraceProcess:
    scenario = load(file, set)
    _, world = load_clients(scenario)
    traces = {one.trace.log: one.trace for one in find_traces(scenario.effective_participation.process(world))}
    if len(traces) != 1:
        raise ScenarioError(f"{file}: participation: `fit` needs one log of `kind: trace`, but there are {len(traces)}")
    return next(iter(traces.values()))
