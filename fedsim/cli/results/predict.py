"""`fedsim predict`: apply a run's model to a file of raw data."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedsim.core import ScenarioError
from fedsim.core.wording import count_noun


def predict(
    run: Annotated[Path, typer.Argument(help="The run's folder.")],
    file: Annotated[Path, typer.Argument(help="The new data: a table, a folder of tables, an .npz or an .npy file.")],
    out: Annotated[Path, typer.Option(help="The .csv or .parquet file to write.")],
    client: Annotated[str | None, typer.Option(help="Use this client's own model; a name or a position.")] = None,
    set_: Annotated[
        list[str] | None, typer.Option("--set", help="Change how a table is read, as in data.decimal=comma.")
    ] = None,
) -> None:
    """Predict each row or window of a file, which is encoded and scaled as the run's data were.

    A custom model's code is run, so use only run folders that you trust.

    Examples
    --------
    fedsim predict runs/short new.npy --out predictions.csv
    """
    from fedsim.analysis.output_guard import protect_inputs, protect_runs
    from fedsim.analysis.render.text import render_csv
    from fedsim.engine.run.run import open_run
    from fedsim.engine.trained.prediction import READING_KEYS
    from fedsim.scenario.yaml_reader import parse_yaml_text
    from fedsim.store.run_folders import describe_run
    from fedsim.system.owned_files import write_named_output

    kind = out.suffix.lower()
    if kind not in (".csv", ".parquet"):
        raise ScenarioError(f"--out {out}: must end in .csv or .parquet")
    if out.is_dir() or not out.parent.is_dir():
        raise ScenarioError(f"--out {out}: must be a file in a folder that exists")
    stored = open_run(run)
    protect_inputs(out, [file])
    protect_runs(out, [describe_run(stored.folder, stored.summary)])
    reading = {}
    for option in set_ or ():
        key, equals, text = option.partition("=")
        if not equals or key not in READING_KEYS:
            raise ScenarioError(f"--set {option}: write KEY=VALUE with one of {', '.join(READING_KEYS)}")
        # As YAML, a comma or a format such as %d/%m would need quotes.
        is_bare = len(text) == 1 and key == "data.delimiter"
        reading[key] = text if is_bare or text.startswith("%") else parse_yaml_text(text)
    frame = stored.predict(file, client, **reading)
    write_named_output(out, render_csv(frame).encode() if kind == ".csv" else frame.to_parquet(index=False))
    typer.echo(f"{count_noun(len(frame), 'prediction')} in {out}")
