"""`fedsim doctor`: test the installation on this machine or on a Ray cluster."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

from fedsim.cli.options import Device
from fedsim.core import ScenarioError


def doctor(
    address: Annotated[str, typer.Option(help="The Ray cluster to test, as host:port or auto.")] = "local",
    device: Annotated[
        Device, typer.Option(help="auto also tests any GPUs, cuda fails without one, and cpu leaves them out.")
    ] = Device.auto,
) -> None:
    """Test the installation, and print a report without secrets. The exit code is 1 if a check fails.

    Five strategies, a CNN, an LSTM, attention, dropout and batch normalization train briefly on each kind of processor
    and GPU. Each result must agree with plain PyTorch, and repeat bit for bit. A CNN is also timed beside a plain loop.

    Examples
    --------
    fedsim doctor
    """
    from fedsim.scenario import RayEngine
    from fedsim.study.inspection.doctor.examination import examine
    from fedsim.study.inspection.doctor.report import Outcome, Report

    if problems := list(RayEngine(address=address).find_problems()):
        key, problem = problems[0]
        raise ScenarioError(f"--{key}: {problem}")
    report = Report(typer.echo, None if address == "local" else address)
    typer.echo(f"fedsim doctor --device {device}")
    examine(report, device.value, partial(typer.echo, err=True))
    report.end()
    if report.counts[Outcome.FAILED]:
        raise typer.Exit(1)
