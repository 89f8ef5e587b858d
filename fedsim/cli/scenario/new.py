"""`fedsim new NAME`: create a commented scenario file to start from."""

from __future__ import annotations

import json
import os
import re
from enum import StrEnum
from importlib.resources import files
from pathlib import Path
from typing import Annotated, Any

import typer

from fedsim.core import ScenarioError
from fedsim.system.files import atomic_write

SCHEMA_FILE = "fedsim.schema.json"

_HEADER = """\
# yaml-language-server: $schema=<schema>
#
#   fedsim validate <file> --show    check this file, and show where each value comes from
#   fedsim run <file>                run it
#   fedsim run <file> --set seed=2   run it with a different value
#
# Omitted keys have their defaults. `fedsim list` shows the available components, and `fedsim schema` prints all keys.
# Share settings between files with `extends: [base.yaml, ...]`. A path may use the environment, as in ${HOME}/data.

"""

TEMPLATE = (
    _HEADER
    + """\
name: <name>
seed: 1                     # seeds all randomness: the same seed gives bitwise identical results
rounds: 100

data:
  dataset: digits           # 1,797 real 8x8 images, bundled; also table, mnist, synthetic, quadratic, idx, cifar, npz
  clients: 50               # client ids start at 0
  partition: {kind: dirichlet, alpha: 0.3}    # a smaller alpha is more non-IID; also iid, shards, quantity

model: {name: mlp, hidden: [64]}              # also linear, lenet, cnn, resnet18, vgg11, ...

client:                     # local training in each round
  local_steps: 5            # SGD steps; or set local_epochs, the number of passes over the client's data
  batch_size: 16
  # lr: 0.1                 # `strategy: auto` supplies its own rate; for other strategies, this is the default
  # momentum: 0.9
  # weight_decay: 0.0001
  # proximal_mu: 0.01       # FedProx
  # lr_decay: 0.99          # the learning rate in round r is lr * lr_decay^(r-1)
  # schedule: {kind: cosine, rounds: "${rounds}"}    # a reference to another key; it follows --set rounds=...
  # lane: auto              # clients trained together in one batched operation; 1 trains them one at a time

participation:              # client availability and sampling; independent of the strategy
  kind: bernoulli           # also full, uniform, markov, cyclic, schedule, trace, groups, ...
  probabilities: 0.2        # one number, a list with one entry per client, or a distribution:
  # probabilities: {law: label_dirichlet, alpha: 0.1, mean: 0.2, min: 0.02}

# Named groups have their own availability, speeds, steps and results. The one without a size takes all other clients.
# groups: {hospitals: {size: 5, participation: full}, phones: {client: {local_steps: 2}}}
# devices: {steps_per_s: 4, deadline_s: 1, late: partial}    # slow clients deliver the steps that fit

strategy: auto              # one run without tuning; see "Choosing a strategy" in the manual
# For a method of your choice, replace that line with a block such as this one:
# strategy:
#   name: fedavg            # also fedvarp, fedstale, fedau, mifa, gossip
#   normalise: participants # or population, or inverse_probability (unbiased)
#   weights: uniform        # or examples, to weight clients by their size as in McMahan et al.
#   server_optimizer: {kind: adam}            # or momentum, muon, yogi, amplify, fedhyper, ...

# server: {average_rounds: 10}                # score and save an average of the server's recent models

evaluate: {every: 10}       # rounds between evaluations on the test data; the last round is always evaluated

engine: {kind: auto}        # one process or one per core, whichever is faster. Other engines give the same results:
# engine:
#   kind: ray               # or processes (this machine, without Ray), or serial
#   nodes: 4                # groups of clients; sets the order of summation, so it affects rounding
#   hosts: 2                # worker processes that train the clients; does not affect results
#   address: local          # or auto, or host:port of a running cluster

# metrics: {store: runs/fedsim.db}            # the database of all runs
# checkpoint: {every: 20}                     # `fedsim resume` continues from the last checkpoint
# on_client_error: drop                       # treat a failing client as crashed; default: fail

# For `fedsim compare`, in place of `strategy`. The first entry is plain FedAvg, which gets no momentum.
# compare:
#   - {name: fedavg, server_optimizer: null}
#   - fedavgm
#   - auto
#   - {name: fedstale_recent, server_optimizer: {kind: muon}, label: FedStale-recent with Muon}
# seeds: 10
# tune: {budget: auto, momentum: true}        # each entry but auto first searches for its rates and server momentum

# sweep: {client.lr: [0.03, 0.1, 0.3], seed: [1, 2, 3]}    # a grid of nine runs for `fedsim sweep`
"""
)

CIFAR10_TEMPLATE = (
    _HEADER
    + """\
# Download the data first: fedsim data get cifar10
# A round trains ResNet-18 on 25,000 images, so use a GPU: fedsim run <file> --device cuda

name: <name>
seed: 1
rounds: 500

data:
  dataset: cifar10          # also cifar100, svhn, tiny-imagenet
  clients: 100
  partition: {kind: dirichlet, alpha: 0.5, capped: true, min_examples: 10}    # also classes, long_tail, label_noise
  normalise: channel

model:
  name: resnet18            # also resnet20, vgg11, mobilenet_v2
  norm: batch               # or group
  buffers: average          # BatchNorm's statistics; or local, or frozen

client:
  local_epochs: 5
  batch_size: 64
  lr: 0.01
  momentum: 0.9
  weight_decay: 0.00001
  augment: [crop, flip]

participation:
  kind: uniform             # for rare clients: {kind: bernoulli, probabilities: {law: two_level, high: 0.2, low: 0.02}}
  size: 10                  # clients in each round

strategy: {name: fedavg}

evaluate: {every: 10}
checkpoint: {every: 10}     # `fedsim resume` continues from the last checkpoint

# compare: [fedavg, fedavg_muon, fedprox, scaffold, moon, fedsam]    # for `fedsim compare`
"""
)


class Template(StrEnum):
    """The scenarios that `fedsim new` can write."""

    DIGITS = "digits"
    CIFAR10 = "cifar10"
    QUICKSTART = "quickstart"
    FIRST_COMPARISON = "first-comparison"


def new(
    name: Annotated[str, typer.Argument(help="The scenario's name.", show_default=False)],
    out: Annotated[str | None, typer.Option(metavar="FILE", help="The file to write; default NAME.yaml.")] = None,
    template: Annotated[
        Template,
        typer.Option(help="A small network on bundled digits, ResNet-18 on CIFAR-10, or a scenario of the manual."),
    ] = Template.DIGITS,
    data: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write a scenario for this table, or this folder of tables.")
    ] = None,
    label: Annotated[str | None, typer.Option(metavar="COLUMN", help="With --data: the column to predict.")] = None,
    client: Annotated[
        str | None, typer.Option(metavar="COLUMN", help="With --data: the column that names each row's client.")
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="data.KEY=VALUE", help="With --data: decide a key yourself. May be repeated."),
    ] = None,
) -> None:
    """Create a commented scenario file, and a JSON Schema that lets editors complete and check it.

    Examples
    --------
    fedsim new mine
    fedsim new paper --template cifar10
    fedsim new risk --data patients.csv --label risk --client clinic
    """
    from fedsim.scenario import dump_json_schema, from_dict, slugify

    name = name.removesuffix(".yaml")
    path = Path(out if out is not None else f"{slugify(name)}.yaml")
    if path.exists():
        raise ScenarioError(f"{path} exists already; choose another name, or another path with --out")
    if not path.parent.is_dir():
        raise ScenarioError(f"the folder {path.parent} does not exist; create it or pass another path with --out")
    quadratic = {"data": {"dataset": "quadratic", "centers": [[0.0]]}, "model": {"name": "point", "init": [0.0]}}
    from_dict({"name": name, "rounds": 1, **quadratic})  # Raises an error if the name is invalid.
    schema = _choose_schema_path(path)
    if data is None and (label or client or settings):
        raise ScenarioError("--label, --client and --set apply only to a table; name its file with --data")
    if data is not None and template != Template.DIGITS:
        raise ScenarioError("--template cannot be combined with --data; remove one of them")
    text = _read_template(template) if data is None else f"{_HEADER}name: <name>\n"
    text = text.replace("<schema>", schema.name).replace("<file>", path.name).replace("<name>", _quote_for_yaml(name))
    if data is not None:
        text += _draft_for_table(_list_data_keys(data, path, label, client, settings or []), path)
    atomic_write(path, text.encode())
    command = "compare" if template == Template.FIRST_COMPARISON else "run"
    typer.echo(f"wrote {path}; run it: fedsim {command} {path}")
    if not schema.exists():
        atomic_write(schema, dump_json_schema().encode())
        typer.echo(f"wrote {schema}; editors use it to complete and check the scenarios in this folder")


def _list_data_keys(
    data: Path, path: Path, label: str | None, client: str | None, settings: list[str]
) -> dict[str, Any]:
    from fedsim.scenario import parse_yaml_text

    if label is None:
        raise ScenarioError("--label: is required with --data; name the column to predict")
    file = data if data.is_absolute() else Path(os.path.relpath(data.resolve(), path.parent.resolve()))
    keys: dict[str, Any] = {"dataset": "table", "path": file.as_posix(), "label": label}
    if client is not None:
        keys["client"] = client
    for setting in settings:
        match = re.fullmatch(r"data\.(\w+)=(.*)", setting, re.DOTALL)
        if match is None or match[1] in ("dataset", "path", "label"):
            advice = "as in data.encoding=cp1252; edit the new file for the rest"
            raise ScenarioError(f"--set {setting}: expected a key for reading the table, {advice}")
        # A format such as %d/%m/%Y is no YAML.
        keys[match[1]] = match[2] if match[2].startswith("%") else parse_yaml_text(match[2])
    return keys


def _draft_for_table(keys: dict[str, Any], path: Path) -> str:
    """Return the scenario below its name, and print what was decided about each column."""
    from fedsim.cli.scenario.data import print_columns
    from fedsim.cli.scenario.table_draft import TableDraft

    try:
        draft = TableDraft(keys, str(path.parent.absolute()))
        scenario, examples = draft.decide()
    except ScenarioError as error:
        # The scenario has no file yet, and so no lines.
        problem = re.sub(r"^<dict>:\S+ ", "", str(error), flags=re.MULTILINE)
        raise ScenarioError(f"{problem}\n`fedsim new` takes a key as in --set data.KEY=VALUE") from None
    print_columns(scenario, examples, draft.unused)
    typer.echo(f"\ntask: {draft.sections['task'][1]}")
    for note in draft.notes:
        typer.echo(note)
    return draft.write()


def _read_template(template: Template) -> str:
    if template in (Template.DIGITS, Template.CIFAR10):
        return CIFAR10_TEMPLATE if template == Template.CIFAR10 else TEMPLATE
    text = files("fedsim.cli.run").joinpath(f"{template}.yaml").read_text(encoding="utf-8")
    text = text.replace("$schema=schema.json", "$schema=<schema>")
    return re.sub(r"^name: .*", "name: <name>", text, flags=re.MULTILINE)


def _choose_schema_path(path: Path) -> Path:
    """Return the path of the JSON Schema that a new scenario file will refer to.

    If the scenario's folder already has a `schema.json` written by fedsim, that file is reused.
    """
    shared = path.with_name("schema.json")
    is_fedsim_schema = shared.is_file() and '"title": "fedsim scenario"' in shared.read_text(errors="replace")
    return shared if is_fedsim_schema else path.with_name(SCHEMA_FILE)


def _quote_for_yaml(name: str) -> str:
    """Return a name as a YAML string, quoted if necessary."""
    plain = name.replace("-", "").replace("_", "")
    # A JSON string is a valid YAML string.
    return name if plain.isascii() and plain.isalpha() and len(plain) > 5 else json.dumps(name, ensure_ascii=False)
