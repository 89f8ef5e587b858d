"""`fedsim data`: show how a scenario's examples are partitioned, or list and download datasets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fedsim.cli.options import SetOption, print_table

if TYPE_CHECKING:
    from fedsim.core import ClientData
    from fedsim.data import Partitioned, QuadraticData
    from fedsim.data.partition_summary import PartitionSummary
    from fedsim.scenario import Scenario


def data(
    scenario: Annotated[str, typer.Argument(help="A scenario file, or `get` or `list`.")],
    name: Annotated[str | None, typer.Argument(help="With `get`: the dataset to download.")] = None,
    set: SetOption = None,
    out: Annotated[Path | None, typer.Option(help="Plot each client's labels into this PNG file.")] = None,
    from_: Annotated[
        Path | None,
        typer.Option("--from", help="With `get`: use this official file, folder of such files, or package archive."),
    ] = None,
    source: Annotated[
        str | None,
        typer.Option(help="With `get`: `publisher` or `packages`. Default: FEDSIM_DATA_SOURCE, or the publisher."),
    ] = None,
) -> None:
    """Show the number of examples and labels per client and a table's columns, or download a dataset.

    `fedsim data list` shows the datasets that can be downloaded, and `fedsim data get NAME` downloads one.

    Examples
    --------
    fedsim data mine.yaml --set data.partition.alpha=0.1 --out labels.png
    fedsim data list
    """
    from fedsim.core.errors import ScenarioError
    from fedsim.data import QuadraticData
    from fedsim.data.partition_summary import summarize_labels
    from fedsim.scenario import load
    from fedsim.scenario.checks.series_warnings import find_series_warnings
    from fedsim.scenario.checks.warnings import find_setting_warnings
    from fedsim.scenario.lost_values import warn_of_merged_values

    only_for_get = {"NAME": name, "--from": from_, "--source": source}
    for option, value in only_for_get.items():
        if value is not None and scenario != "get":
            raise ScenarioError(f"{option}: applies only to `fedsim data get`")
    if scenario in ("get", "list"):
        if set or out:
            raise ScenarioError(f"--set and --out: cannot be used with `fedsim data {scenario}`; remove them")
        if scenario == "get":
            _download_dataset(name, from_, source)
        else:
            _list_datasets()
        return
    loaded = load(scenario, set or [])
    warn_of_merged_values(loaded)
    if out is not None and out.suffix.lower() != ".png":
        raise ScenarioError(f"--out: the file name must end in .png, got {out}")
    for warning in find_setting_warnings(loaded):
        if warning.key.partition(".")[0] == "data":
            typer.echo(str(warning), err=True)
    dataset: ClientData = loaded.load_data()
    for key, text in find_series_warnings(loaded, dataset):
        typer.echo(f"{key}: warning: {text}", err=True)
    if isinstance(dataset, QuadraticData):
        if out is not None:
            raise ScenarioError("--out: the quadratic dataset has no labels to draw; omit --out")
        _print_quadratic_dataset(loaded, dataset)
        return
    summary = summarize_labels(dataset)
    if out is not None and not summary.label_counts.shape[1]:
        raise ScenarioError("--out: the dataset has no class labels to plot; omit --out")
    _print_partition(loaded, dataset, summary)
    if out is not None:
        from fedsim.analysis.render.figures import render_panels_png
        from fedsim.analysis.views.partition import chart_partition
        from fedsim.system.owned_files import write_named_output

        charts = chart_partition(summary, _describe_dataset(loaded, dataset))
        write_named_output(out, render_panels_png(loaded.name, charts, columns=1, width=10))
        typer.echo(f"picture: {out}")


def _list_datasets() -> None:
    from urllib.parse import urlsplit

    from fedsim.data.sources import get_catalog

    for source in get_catalog().values():
        state = (
            f"downloaded to {source.folder}"
            if source.is_downloaded
            else f"{max(source.megabytes, 1):.0f} MB, not downloaded"
        )
        lines = [source.description, f"license: {source.license}"]
        if source.downloads:
            first = source.downloads[0]
            files = first.name if len(source.downloads) == 1 else f"{len(source.downloads)} files such as {first.name}"
            lines.append(f"publisher: {files} from {urlsplit(first.mirrors[0]).hostname}")
        if source.package_name:
            lines.append(f"package: {source.package_name}")
        typer.echo(f"{source.name:<16}" + f"\n{'':<16}".join([*lines, state]))


def _download_dataset(name: str | None, local_files: Path | None, source: str | None) -> None:
    from fedsim.core.errors import ScenarioError
    from fedsim.data.sources import get_catalog
    from fedsim.scenario.error_messages import did_you_mean

    datasets = get_catalog()
    if name is None:
        raise ScenarioError(f"fedsim data get: the dataset name is missing; choose from {', '.join(datasets)}")
    if name not in datasets:
        raise ScenarioError(
            f"get: unknown dataset {name!r}{did_you_mean(name, datasets)}; choose from {', '.join(datasets)}"
        )
    fetched = datasets[name].download_to_cache(local_files, source)
    typer.echo(f"{name}: {'' if fetched else 'already '}in {datasets[name].folder}, checksums verified")


def _print_partition(scenario: Scenario, dataset: ClientData, summary: PartitionSummary) -> None:
    import numpy as np

    from fedsim.core import TargetSpec
    from fedsim.core.model_input_fields import find_input_fields
    from fedsim.data import Partitioned
    from fedsim.data.reading.table_encoding import EncodedTable
    from fedsim.data.reading.table_texts import UntokenizedTextData
    from fedsim.data.synthetic import SyntheticData
    from fedsim.data.table import Table
    from fedsim.metrics.forecast_summary import describe_naive_forecast

    rows = [_summarize("examples", summary.num_examples, 0, f"{int(summary.num_examples.sum()):,} in all")]
    if summary.label_counts.shape[1]:
        uniform = f"{np.log2(max(dataset.num_classes, 1)):.2f} if all labels are equally common"
        skew = "total variation distance to the overall labels, from 0 to 1"
        rows.append(_summarize("labels", summary.num_distinct_labels, 0, f"of {dataset.num_classes}"))
        rows.append(_summarize("label entropy (bits)", summary.label_entropy, 2, uniform))
        rows.append(_summarize("label skew", summary.total_variation_distance, 2, skew))
    if isinstance(dataset, Partitioned):
        rows += _summarize_noise(dataset)
    typer.echo(f"{scenario.name}: {_describe_dataset(scenario, dataset)}\n")
    print_table("", ("per client", "min", "median", "mean", "max", ""), rows, prose=1)
    if len(summary.sampled_clients) < dataset.num_clients:
        reason = "are generated on demand" if isinstance(dataset, SyntheticData) else "have very many classes"
        typer.echo(f"(labels of {len(summary.sampled_clients):,} evenly spaced clients; the data {reason})")
    if isinstance(dataset, Partitioned):
        _print_domains(dataset)
    shape = " x ".join(map(str, dataset.input_shape))
    typer.echo(f"\ntest split  {len(dataset.test) if dataset.test else 0:,} examples")
    if isinstance(dataset, Partitioned) and dataset.test is not None and dataset.test_index is not None:
        unowned = len(dataset.test) - len(dataset.test_index[0])
        if unowned > 0:
            typer.echo(f"            {unowned:,} of them from users who have no training example and are no clients")
    targets = TargetSpec.from_data(dataset)
    kind = f"{targets.num_classes} classes" if targets.num_classes else "numbers"
    is_text = isinstance(dataset, UntokenizedTextData)
    inputs = find_input_fields(dataset)
    if is_text:
        typer.echo("features    text, for the model's tokenizer")
    elif inputs is not None:
        typer.echo(f"features    {', '.join(f'{field.name} {field.shape} {field.dtype}' for field in inputs.fields)}")
    else:
        typer.echo(f"features    {shape} {'int64' if targets.has_integer_inputs else 'float32'}")
    if is_text and isinstance(scenario.data, Table) and scenario.data.label is None:
        typer.echo("targets     the next token")
    elif targets.shape or targets.is_regression:
        typer.echo(f"targets     {kind}, {' x '.join(map(str, targets.shape)) or 'one'} per example")
    if isinstance(dataset, EncodedTable) and (baseline := describe_naive_forecast(dataset.describe_forecast())):
        typer.echo(f"baseline    {baseline}")
    typer.echo(f"in memory   {_format_byte_size(dataset.nbytes)}")
    if isinstance(dataset, EncodedTable):
        typer.echo()
        print_columns(scenario, dataset)


def print_columns(scenario: Scenario, dataset: ClientData, reasons: Mapping[str, str] | None = None) -> None:
    """Print a line for each column of a table or a frame. `reasons` says why some of them are unused."""
    from fedsim.data.plugin import CustomData, read_custom_data
    from fedsim.data.reading.table_encoding import EncodedTable
    from fedsim.data.reading.table_options import TableOptions
    from fedsim.data.table_survey import describe_columns
    from fedsim.scenario.data_use import reading_data_for

    with reading_data_for(scenario.task):
        config: object = scenario.data
        if isinstance(config, CustomData):
            config, _ = read_custom_data(config, scenario.effective_data_seed, scenario.folder)
        if isinstance(config, TableOptions) and isinstance(dataset, EncodedTable):
            encoded = {encoding.column for encoding in dataset.encodings}
            rows = describe_columns(config, scenario.folder, encoded, reasons or {})
            print_table("", ("column", "gaps", "type", "role"), rows, prose=2)


def _summarize(name: str, values: Any, decimals: int, note: str) -> tuple[str, ...]:
    import numpy as np

    low, median, high = (f"{value:.{decimals}f}" for value in np.percentile(values, [0, 50, 100]))
    return name, low, median, f"{np.mean(values):.{decimals or 1}f}", high, note


def _summarize_noise(dataset: Partitioned) -> list[tuple[str, ...]]:
    import numpy as np

    rows = []
    starts = dataset.offsets[:-1]
    if dataset.clean_y is not None:
        wrong = np.add.reduceat((dataset.y != dataset.clean_y)[dataset.order].astype(np.int64), starts)
        note = f"{int(wrong.sum()):,} in all, at {np.count_nonzero(wrong):,} clients"
        rows.append(_summarize("share of wrong labels", wrong / dataset.num_examples, 2, note))
    if dataset.shift is not None and dataset.shift.noise_sd is not None:
        rows.append(_summarize("feature noise", dataset.shift.noise_sd[dataset.order[starts]], 3, "standard deviation"))
    return rows


def _print_domains(dataset: Partitioned) -> None:
    import numpy as np

    if (domains := dataset.domains) is None:
        return
    owners = np.repeat(np.arange(dataset.num_clients), dataset.num_examples)
    rows = []
    for domain, name in enumerate(domains.names):
        holders = owners[domains.rows[dataset.order] == domain]
        tested = np.count_nonzero(domains.test == domain)
        if len(holders) or tested:
            counts = (f"{count:,}" for count in (len(np.unique(holders)), len(holders), tested))
            note = f"ids {holders.min()} to {holders.max()}" if len(holders) else "held out"
            rows.append((name, *counts, note))
    typer.echo()
    print_table("", ("domain", "clients", "examples", "test", ""), rows, prose=1)


def _print_quadratic_dataset(scenario: Scenario, dataset: QuadraticData) -> None:
    low = dataset.curvature.min()
    high = dataset.curvature.max()
    curvature = f"{low:g}" if low == high else f"{low:g} to {high:g}"
    optimum = (dataset.curvature[:, None] * dataset.centers).sum(axis=0) / dataset.curvature.sum()
    point = ", ".join(f"{number:.6g}" for number in optimum[:8]) + (", ..." if len(optimum) > 8 else "")
    typer.echo(
        f"{scenario.name}: quadratic, {dataset.num_clients:,} clients with one center each, seed {scenario.seed}\n"
    )
    typer.echo(f"dimension   {len(optimum)}")
    typer.echo(f"curvature   {curvature}")
    typer.echo(f"noise       {dataset.noise:g}")
    typer.echo(f"optimum     [{point}] with uniform weights")


def _describe_dataset(scenario: Scenario, dataset: ClientData) -> str:
    """Describe the dataset, the clients, the partition and the seed in one line."""
    from fedsim.core.config.input_files import resolve_path
    from fedsim.data.synthetic import Synthetic
    from fedsim.data.table import Table
    from fedsim.data.traits import read_data_traits

    config = scenario.data
    parts = [config.dataset, f"{dataset.num_clients:,} client{'s' if dataset.num_clients != 1 else ''}"]
    partition = read_data_traits(config).partition
    if isinstance(column := read_data_traits(config).client, str) and partition is not None:
        parts.append(f"divided by {column}")  # The column replaces the default partition.
    elif isinstance(config, Table) and resolve_path(config.path, scenario.folder).is_dir():
        parts.append("one for each file")
    elif isinstance(config, Table) and config.window is not None:
        parts.append("each with consecutive rows")
    elif partition is not None:
        parts.append(_describe_partition(partition))
    elif isinstance(config, Synthetic):
        parts.append("iid" if config.iid else f"alpha {config.alpha:g}, beta {config.beta:g}")
    return ", ".join([*parts, f"seed {scenario.seed}"])


def _describe_partition(partition: Any) -> str:
    values = {field.name: getattr(partition, field.name) for field in fields(partition) if field.name != "kind"}
    inner = values.pop("of") if len(partition.list_partitions()) > 1 else None
    options = ", ".join(
        f"{name} {list(value) if isinstance(value, tuple) else value}"
        for name, value in values.items()
        if value is not False and value != ()
    )
    text = f"{partition.kind} ({options})" if options else str(partition.kind)
    return text if inner is None else f"{text} of {_describe_partition(inner)}"


def _format_byte_size(count: int) -> str:
    size = float(count)
    for unit in ("bytes", "KB", "MB"):
        if size < 1000:
            return f"{size:.3g} {unit}"
        size /= 1000
    return f"{size:.3g} GB"
