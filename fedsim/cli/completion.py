"""Shell completion: the `--install-completion` option, and the response when the user presses Tab.

Typer provides the shell scripts. The candidates come from the command table and from the command being typed.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

import click

from fedsim.core import DiskError

SHELLS = ("bash", "zsh", "fish", "powershell", "pwsh")
COMPLETION_VARIABLE = "_FEDSIM_COMPLETE"
"""The environment variable through which a shell script requests completions."""
_CURRENT_SHELL = "current"


def build_completion_options() -> list[click.Option]:
    """Return the Click options `--install-completion` and `--show-completion`, which take an optional shell name."""
    return [
        _build_completion_option("--install-completion", "Install tab completion for the current shell, or for SHELL."),
        _build_completion_option("--show-completion", "Print the completion script."),
    ]


def print_requested_completions(commands: click.Command) -> int | None:
    """Print the completions that a shell requested and return the exit code. Return None if there is no request."""
    request = os.environ.get(COMPLETION_VARIABLE)
    if not request:
        return None
    from typer.completion import get_completion_inspect_parameters, shell_complete

    get_completion_inspect_parameters()  # Registers Typer's shell classes with Click.
    return shell_complete(commands, {}, "fedsim", COMPLETION_VARIABLE, request)


def _build_completion_option(name: str, text: str) -> click.Option:
    return click.Option(
        [name],
        type=click.Choice([*SHELLS, _CURRENT_SHELL]),
        is_flag=False,
        flag_value=_CURRENT_SHELL,
        is_eager=True,
        expose_value=False,
        metavar="[SHELL]",
        callback=_install_or_show_completion,
        help=text,
    )


def _install_or_show_completion(ctx: click.Context, option: click.Parameter, shell: Any) -> None:
    if shell is None or ctx.resilient_parsing:
        return
    from typer.completion import install_callback, show_callback

    if shell == _CURRENT_SHELL:
        shell = _detect_shell(option.opts[0])
    callback = install_callback if option.opts[0] == "--install-completion" else show_callback
    try:
        with suppress(SystemExit):  # Typer exits here, but `main` still has to restore the output streams.
            callback(ctx, option, shell)
    except OSError as error:
        raise DiskError(f"{option.opts[0]}: {error}") from None
    ctx.exit()


def _detect_shell(option: str) -> str:
    from shellingham import ShellDetectionFailure, detect_shell

    with suppress(ShellDetectionFailure):
        name = str(detect_shell()[0])
        if name in SHELLS:
            return name
    raise click.UsageError(f"cannot detect the current shell; name it, for example {option} bash")
