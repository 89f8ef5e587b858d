"""The `fedsim` command line, with one file per command.

A command is a plain function with Typer annotations. Its module is imported only when the command is called, and it
imports heavy packages inside the function. So `fedsim --help` and `fedsim validate` load neither PyTorch nor Ray.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stderr, redirect_stdout, suppress
from io import TextIOWrapper
from typing import TextIO, cast

import click

from fedsim.cli import completion
from fedsim.cli.commands import LazyCommandGroup
from fedsim.core import CapacityError, DiskError, FedsimError
from fedsim.system.owned_files import reporting_outputs_last
from fedsim.system.signals import Stopped, get_stop_signals
from fedsim.system.terminal import ControlCharacterEscapingStream

COMMANDS_BY_TASK = {
    "Start here": {
        "demo": ("fedsim.cli.run.demo:demo", "Run the built-in quickstart scenario."),
        "new": ("fedsim.cli.scenario.new:new", "Create a commented scenario file to start from."),
        "run": ("fedsim.cli.run.run:run", "Run a scenario and save its results in a folder."),
        "compare": ("fedsim.cli.study.compare:compare", "Compare strategies, with paired tests over seeds."),
        "serve": ("fedsim.cli.results.serve:serve", "Start the live dashboard and the REST API."),
    },
    "Prepare a scenario": {
        "validate": ("fedsim.cli.scenario.validate:validate", "Check scenario files and print all errors."),
        "list": ("fedsim.cli.scenario.listing:listing", "List the available strategies, datasets, models and more."),
        "data": ("fedsim.cli.scenario.data:data", "Show how the data is partitioned over the clients."),
        "participation": (
            "fedsim.cli.scenario.participation:participation",
            "Show client availability without training.",
        ),
        "plan": ("fedsim.cli.study.plan:plan", "Estimate a run's cohort sizes, memory and time."),
        "schedule": ("fedsim.cli.scenario.schedule:schedule", "Save a scenario's participation schedule."),
        "schema": ("fedsim.cli.scenario.schema:schema", "Print the JSON Schema of scenario files, for editors."),
    },
    "Run more experiments": {
        "resume": ("fedsim.cli.run.resume:resume", "Continue a stopped run from its last checkpoint."),
        "branch": ("fedsim.cli.run.branch:branch", "Start a new run from another's state, with changed settings."),
        "explain": ("fedsim.cli.study.explain:explain", "Measure what the absence of clients costs each method."),
        "sweep": ("fedsim.cli.study.sweep:sweep", "Run a grid or a hyperparameter search from `sweep:`."),
        "phase": ("fedsim.cli.study.phase:phase", "Show which strategy is best across a grid of two settings."),
        "reproduce": ("fedsim.cli.study.reproduce:reproduce", "Reproduce a paper's experiment and test its claims."),
        "flower-app": ("fedsim.cli.run.flower_app:flower_app", "Run an unmodified Flower app in fedsim."),
    },
    "Show results": {
        "report": ("fedsim.cli.results.report:report", "Write a report of runs as HTML, PNG, PDF or SVG."),
        "table": ("fedsim.cli.results.table:table", "Tabulate runs as LaTeX, Markdown, CSV or text."),
        "figure": ("fedsim.cli.results.figure:figure", "Plot metrics against rounds, time, bytes or a setting."),
        "export": ("fedsim.cli.results.export:export", "Export the metrics of runs as CSV or Parquet."),
        "predict": ("fedsim.cli.results.predict:predict", "Apply a run's trained model to new data."),
    },
    "Manage results": {
        "runs": ("fedsim.cli.results.runs:runs", "List the runs in the results database."),
        "tag": ("fedsim.cli.results.tag:tag", "Add a tag and an optional note to a run."),
        "delete": ("fedsim.cli.results.delete:delete", "Permanently delete runs from the results database."),
        "sync": ("fedsim.cli.results.sync:sync", "Send runs and studies to a service."),
    },
    "Test and diagnose": {
        "doctor": ("fedsim.cli.study.doctor:doctor", "Test the installation, its GPUs or a Ray cluster."),
        "check": ("fedsim.cli.study.check:check", "Run conformance checks on a strategy or another plugin."),
        "verify": ("fedsim.cli.study.verify:verify", "Rerun some rounds and check that the results are identical."),
        "profile": ("fedsim.cli.study.profile:profile", "Run a few rounds and show the time of each phase."),
    },
}
"""The sections of `fedsim --help`. Each command has its function as `module:function`, and its summary."""
COMMANDS = {name: entry for section in COMMANDS_BY_TASK.values() for name, entry in section.items()}

INTERRUPTED_EXIT_CODE = 130
BROKEN_PIPE_EXIT_CODE = 141
DISK_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EIO)
"""The error numbers with which writing to stdout fails on a full or faulty disk."""


def _print_version(ctx: click.Context, _: click.Parameter, is_requested: bool) -> None:
    if is_requested:
        from importlib.metadata import version

        click.echo(f"fedsim {version('fedsim-lab')}")
        ctx.exit()


_commands = LazyCommandGroup(
    COMMANDS,
    sections=COMMANDS_BY_TASK,
    name="fedsim",
    help="A reproducible federated learning simulator for intermittent client participation.",
    epilog="Run `fedsim COMMAND --help` for a command's options and examples.",
    no_args_is_help=True,
    params=[
        click.Option(
            ["--version"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_print_version,
            help="Print the version and exit.",
        ),
        *completion.build_completion_options(),
    ],
)


def _replace_unencodable_characters() -> None:
    """Print `?` for characters that a non-UTF-8 terminal cannot encode, instead of raising an error."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="replace")


def main(args: Sequence[str] | None = None) -> int:
    """Run the command line with `args` (default: `sys.argv[1:]`) and return the exit code.

    fedsim's own errors are printed to stderr without a traceback.
    """
    _replace_unencodable_characters()
    with (
        redirect_stdout(cast(TextIO, ControlCharacterEscapingStream(sys.stdout))),
        redirect_stderr(cast(TextIO, ControlCharacterEscapingStream(sys.stderr))),
    ):
        return _run_command(args)


def _redirect_stdout_to_null() -> None:
    """Redirect stdout to the null device, so that Python's final flush does not fail again at exit."""
    with suppress(OSError):  # In a notebook, stdout has no file descriptor.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _run_command(args: Sequence[str] | None) -> int:
    exit_code = completion.print_requested_completions(_commands)
    if exit_code is not None:
        return exit_code
    try:
        with get_stop_signals().install_handlers(), reporting_outputs_last():
            with _commands.make_context("fedsim", list(sys.argv[1:] if args is None else args)) as context:
                _commands.invoke(context)
            sys.stdout.flush()  # Flush inside `try`, so that a broken pipe is handled below.
    except click.exceptions.Exit as end:
        return end.exit_code
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except FedsimError as error:
        click.echo(str(error), err=True)
        return error.exit_code
    except Stopped as stop:
        with suppress(OSError):  # After SIGHUP, the terminal may be closed.
            click.echo(str(stop), err=True)
        return stop.exit_code
    except click.Abort:
        click.echo("interrupted", err=True)
        return INTERRUPTED_EXIT_CODE
    except BrokenPipeError:  # The reader closed the pipe, as in `fedsim list | head -1`.
        _redirect_stdout_to_null()
        return BROKEN_PIPE_EXIT_CODE
    except OSError as error:
        if error.errno not in (errno.EMFILE, errno.ENFILE):
            if error.filename is None:
                if error.errno not in DISK_ERRNOS:  # Any other error without a file name is a bug in fedsim.
                    raise
                _redirect_stdout_to_null()
            click.echo(f"{error.filename or 'the output'}: {error.strerror}", err=True)
            return DiskError.exit_code
        click.echo(f"cannot open another file: {error.strerror}; raise the limit with `ulimit -n`", err=True)
        return CapacityError.exit_code
    except Exception as error:
        from sqlalchemy.exc import DBAPIError

        from fedsim.core.errors import ScenarioError
        from fedsim.metrics.passwords import describe_error

        if not isinstance(error, DBAPIError):
            raise
        click.echo(f"the results database reports: {describe_error(error)}", err=True)
        return ScenarioError.exit_code
    return 0
