"""A Click command group that imports each command only when it is called."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from inspect import get_annotations, getdoc
from pathlib import Path
from typing import Any, get_args

import click
import typer
from click.shell_completion import CompletionItem
from typer.core import TyperArgument, TyperCommand
from typer.models import ArgumentInfo

from fedsim.core import ScenarioError
from fedsim.system.files import check_path_is_valid

CommandTable = Mapping[str, tuple[str, str]]


class LazyCommandGroup(click.Group):
    """A Click command group that imports a command only when needed, given a table of `module:function` names."""

    def __init__(self, table: CommandTable, sections: Mapping[str, CommandTable] | None = None, **options: Any) -> None:
        super().__init__(**options)
        self.table = table
        self.sections = sections or {"Commands": table}

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all commands, in the order in which `fedsim --help` lists them."""
        return list(self.table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return the CLI subcommand with the given name, or None if there is no such subcommand."""
        if cmd_name not in self.table:
            return None
        module, function = self.table[cmd_name][0].split(":")
        return _build_click_command(cmd_name, getattr(import_module(module), function))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the requested command. For an unknown name, fail and suggest the closest one."""
        if args and args[0] not in self.table and not args[0].startswith("-"):
            from fedsim.scenario.error_messages import did_you_mean

            ctx.fail(f"unknown command {args[0]!r}{did_you_mean(args[0], self.table)}")
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Return the commands and options that start with `incomplete`, without importing any command."""
        names = [
            CompletionItem(name, help=text) for name, (_, text) in self.table.items() if name.startswith(incomplete)
        ]
        return [*names, *click.Command.shell_complete(self, ctx, incomplete)]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands by task, without importing them, and then the options."""
        width = max(map(len, self.table))
        for title, commands in self.sections.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, (_, text) in commands.items()])
        click.Command.format_options(self, ctx, formatter)


class _PlainTextHelpCommand(TyperCommand):
    """A CLI command whose `--help` output is plain text, without Rich formatting."""

    # For plain help text, this class removes the escaping that Typer adds to brackets. It also restores the help text
    # of positional arguments, which newer versions of Click omit.
    def invoke(self, ctx: click.Context) -> Any:
        """Run the CLI command, after rejecting path arguments that the operating system cannot accept."""
        problems = []
        for parameter in self.get_params(ctx):
            path = ctx.params.get(parameter.name or "")
            if path is not None and isinstance(parameter.type, click.Path):
                name = parameter.opts[0] if isinstance(parameter, click.Option) else parameter.make_metavar(ctx)
                try:
                    check_path_is_valid(Path(path), name)
                except ScenarioError as error:
                    problems.append(str(error))
        if problems:
            raise ScenarioError("\n".join(problems))
        return super().invoke(ctx)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        arguments = []
        options = []
        for parameter in self.get_params(ctx):
            record = parameter.get_help_record(ctx)
            if isinstance(parameter, TyperArgument):
                arguments.append((parameter.make_metavar(ctx), self.argument_help.get(parameter.name or "", "")))
            elif record is not None:
                options.append((record[0], record[1].replace("\\[", "[")))
        for title, rows in (("Arguments", arguments), ("Options", options)):
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Examples"):
            for line in self.examples:
                formatter.write(f"{'':{formatter.current_indent}}{line}\n")  # Not wrapped, so that it can be copied.

    argument_help: Mapping[str, str] = {}
    examples: Sequence[str] = ()


def _build_click_command(name: str, function: Callable[..., Any]) -> click.Command:
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    text, _, examples = (getdoc(function) or "").partition("\n\nExamples\n--------\n")
    app.command(name, cls=_PlainTextHelpCommand, help=text)(function)
    command = typer.main.get_command(app)
    assert isinstance(command, _PlainTextHelpCommand)
    command.examples = examples.splitlines()
    annotations = get_annotations(function, eval_str=True)
    argument_infos = {
        key: [m for m in get_args(hint)[1:] if isinstance(m, ArgumentInfo)] for key, hint in annotations.items()
    }
    command.argument_help = {key: infos[0].help or "" for key, infos in argument_infos.items() if infos}
    return command
