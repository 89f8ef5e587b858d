"""`fedsim schema`: the JSON Schema of scenario files."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedsim.system.owned_files import write_named_output


def schema(
    with_: Annotated[
        Path | None, typer.Option("--with", metavar="SCENARIO", help="Include the options of this scenario's plugins.")
    ] = None,
    out: Annotated[
        str | None, typer.Option(metavar="FILE", help="Write the schema to FILE instead of printing it.")
    ] = None,
) -> None:
    """Print the JSON Schema of scenario files. Editors use it to complete and check keys as you type.

    To use it, start a scenario with this line: # yaml-language-server: $schema=schema.json

    Examples
    --------
    fedsim schema --out schema.json
    """
    from fedsim.scenario import dump_json_schema, load
    from fedsim.scenario.plugins import list_plugin_classes

    text = dump_json_schema([] if with_ is None else list_plugin_classes(load(with_)))
    if out is None:
        typer.echo(text, nl=False)
    else:
        write_named_output(Path(out), text.encode())
        typer.echo(f"wrote {out}")
