"""Write the pages that only repeat what the program knows: scenario, strategies, participation, metrics.

python docs/reference.py
"""

from __future__ import annotations

import inspect
import json
import re
from collections import deque
from collections.abc import Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

from markdown.extensions.toc import slugify

from fedsim import participation, strategies
from fedsim.metrics import FACTS, METRICS, Metric
from fedsim.optimizers.server import catalogue as transforms
from fedsim.participation.devices import Devices
from fedsim.participation.faults import Faults
from fedsim.scenario.schema import SHORT, json_schema
from fedsim.strategies import corrections

FOLDER = Path(__file__).parent
PREFIX = "#/definitions/"
SCENARIO = """\
# The scenario file

*Written by `python docs/reference.py` from `fedsim schema`; do not edit it by hand.*

One YAML file is one simulation. Unknown keys, wrong types and impossible combinations are refused before anything
starts, all at once, with file, line and column. `fedsim new NAME` writes a commented file to start from.

- Numbers follow YAML 1.2: `1e-3` is a number, `012` is twelve, `no` is a word.
- Input paths are relative to the scenario file, output paths to the working folder in which the run began, also when it
  is resumed from elsewhere; `~` is your home folder in both.
- `--set strategy.beta=0.3 --set seed=2` overrides keys on the command line, also inside a section. A value that says
  which kind it is, `--set "strategy={name: mifa}"`, replaces what was there; also in a sweep, a variant, or from
  Python. All of a section goes with it: `--set data.dataset=mnist` changes the word alone.
- Where one of several kinds is chosen, its word will do where nothing else must be said: `strategy: mifa` is
  `strategy: {name: mifa}`. Options without the word are of the default's kind: `strategy: {server_lr: 0.5}` is FedAvg.
- `extends: base.yaml` lays a file over another one, one level deep. Relative paths start at the file that has them.
- Clients are numbered from 0, rounds from 1.

A key without a default must be given. What stands in a section is on the section's page, where its name leads.
"""
SECTION = """\
# `{key}`

*Written by `python docs/reference.py` from `fedsim schema`; do not edit it by hand.
[All sections](../configuration.md).*

{meaning}
"""
STRATEGIES = """\
# Strategies

*Written by `python docs/reference.py` from the modules in `strategies/` and `fedsim/optimizers/server/`;
do not edit it by hand.*

Once for all of them:

- `delta_i` is local minus global parameters after client i's work; an update `v` is *added*:
  `params <- params + server_lr * v`.
- `a_i` are the weights of the objective, `sum a_i = 1`: 1/N each, or by examples (`weights`).
- `S` are the clients that replied in the round; `p_i` is the probability that client i does.
- `h_i` is the memory of client i: the delta it sent last, 0 before. The memories stay with the clients' hosts; the
  server sees sums only.
- An empty `S` is an event with a defined meaning for every strategy, not an error.

[Update rules](../explanation/rules.md) has them side by side, as equations. Under any of them what clients do may be
[corrected](#corrections), and any of these updates may be transformed before it is added:
[server optimisers](#server-optimisers).
"""
CORRECTIONS = """\
## Corrections

`correction: {name: ...}` stands under any strategy with a server model: what goes into every gradient while clients
train, what each remembers for it, and what becomes of the update.
[Corrections](../explanation/client-drift.md) shows every rule
under every one of them, and what each costs.
"""
TRANSFORMS = """\
## Server optimisers

`server_optimizer: {kind: ...}` stands under any strategy with a server model, and transforms its update v. With T the
transform and x the parameters:

```math
x \\leftarrow x + \\eta_s \\, (T(v) - \\lambda x)
```

with the rate $\\eta_s$ = `server_lr`, as `server_schedule` changes it from round to round, and $\\lambda$ =
`server_weight_decay`, so that at rate 1 every step takes the share $\\lambda$ off the parameters, as the server of
FedStale's code does with 5e-4. In a round in which the rule moves nothing (its `on_empty`) no transform but `amplify`
looks, and unless that moves the model nothing decays either. Effective weights and the probe tell of the update before
T.
"""
PARTICIPATION = """\
# Who is there, and when

*Written by `python docs/reference.py` from the classes in `fedsim/participation/`; do not edit it by hand.*

Participation is the world's doing. The cohort of a round is a function of the seed and the round, and of nothing that
a strategy does, so all strategies of a comparison meet the same absences; the schedule's hash in `summary.json` proves
it. `fedsim participation scenario.yaml` shows who comes before anything is trained; `fedsim schedule` writes it into a
file that can be replayed. A client that was scheduled and then failed is another event, and counted apart.
"""

METRICS_PAGE = """\
# Metrics

*Written by `python docs/reference.py` from `fedsim.metrics.registry`; do not edit it by hand.*

Every number that a run reports, under this name in the store and in `Run.rounds`, and, unless the last column says
otherwise, as a column of `rounds.csv`; with what terminal, reports, figures and the live page call it, the direction
that is better, where one is, and which runs have it.
*Tagged* metrics are reported once for each tag, as `name.tag`, and stand in the store only. Two runs of one scenario
agree in all of them but those marked *timing*.

| metric | called | unit | better | meaning | runs with | |
|---|---|---|---|---|---|---|
"""

Node = Mapping[str, Any]


def pages() -> dict[str, str]:
    """Return every page by the name of its file."""
    rules = {name: import_module(cls.__module__) for name, cls in strategies.catalogue().items()}
    corrected = {name: import_module(cls.__module__) for name, cls in corrections.catalogue().items()}
    optimisers = {kind: import_module(cls.__module__) for kind, cls in transforms().items()}
    world = {
        "## Processes": {f"kind: {name}": cls for name, cls in participation.catalogue().items()},
        "## Laws, from which each client draws its probability": {
            f"law: {name}": cls for name, cls in participation.laws().items()
        },
        "## What else the world does": {"devices": Devices, "faults": Faults},
    }
    return {
        **scenario(json_schema()),
        "reference/algorithms.md": "\n".join(
            [
                STRATEGIES,
                *(_chapter(name, found) for name, found in rules.items()),
                CORRECTIONS,
                *(f"#{_chapter(f'correction: {name}', found)}" for name, found in corrected.items()),
                TRANSFORMS,
                *(f"#{_chapter(f'kind: {kind}', found)}" for kind, found in optimisers.items()),
            ]
        ),
        "reference/participation.md": "\n".join(
            [PARTICIPATION, *(_part(title, found) for title, found in world.items())]
        ),
        "reference/metrics.md": METRICS_PAGE + "".join(map(_metric, METRICS.values())),
    }


def scenario(schema: Node) -> dict[str, str]:
    """Return the page of the keys at the top, and one for each that has sections below it."""
    top = schema["else"]["properties"] | {"extends": schema["then"]["properties"]["extends"]}
    seen: dict[str, tuple[str, str]] = {}
    found = {}
    for key, node in top.items():
        parts = list(_sections(key, node, schema["definitions"], seen))
        if parts:
            text = "\n".join([SECTION.format(key=key, meaning=node.get("description", "")), *parts])
            found[f"reference/configuration/{key}.md"] = _relative(text, "../../")
    table = _table(top, schema["else"]["required"], schema["definitions"]).replace("section, see below", "section")
    for key in top:
        if f"reference/configuration/{key}.md" in found:
            table = table.replace(f"\n| `{key}` |", f"\n| [`{key}`](configuration/{key}.md) |")
    return {"reference/configuration.md": _relative(f"{SCENARIO}\n## Top level\n\n{table}", "../")} | found


def _relative(text: str, root: str) -> str:
    """Prefix `root` to links from docstrings, which are written relative to the `docs` folder."""
    return re.sub(r"\]\((?=(?:how-to|explanation|reference)/)", f"]({root}", text)


def _sections(key: str, top: Node, definitions: Node, seen: dict[str, tuple[str, str]]) -> Iterator[str]:
    """Yield a section for everything below a top-level key, the nearest first; each definition appears once.

    `seen` has the key and the link of each; what another page has is named at the end.
    """
    queue = deque((key, name) for name in _references(top))
    elsewhere: dict[str, str] = {}
    while queue:
        path, name = queue.popleft()
        if name in seen:
            if seen[name][0] != key:
                elsewhere.setdefault(path, seen[name][1])
            continue
        tag = _tag(definitions[name])
        title = f"{path}: {{{tag[0]}: {tag[1]}}}" if tag else path
        anchor = "" if path == key else "#" + slugify(title, "-")
        seen[name] = (key, f"[`{path}`](./{key}.md{anchor})")
        properties = dict(definitions[name]["properties"])
        if tag:
            del properties[tag[0]]
        if title != key:
            yield f"## `{title}`\n"
        yield f"{definitions[name].get('description', '')}\n"
        if properties:
            yield _table(properties, definitions[name].get("required", ()), definitions)
        queue.extend((f"{path}.{inner}", other) for inner, node in properties.items() for other in _references(node))
    if elsewhere and set(elsewhere) != {key}:
        yield "## On other pages\n"
        yield "".join(f"- `{path}` takes what {link} does.\n" for path, link in elsewhere.items())


def _table(properties: Node, required: Any, definitions: Node) -> str:
    rows = ["| key | value | default | meaning |", "|---|---|---|---|"]
    for key, node in properties.items():
        default = "" if key in required else _default(node.get("default"), node, definitions)
        cells = (f"`{key}`", _kind(node, definitions), default, node.get("description", ""))
        rows.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(rows) + "\n"


def _kind(node: Node, definitions: Node) -> str:
    """Say in a few words what a value may be."""
    if "$ref" in node:
        name = node["$ref"].removeprefix(PREFIX)
        return f"`{_tag(definitions[name])[1]}`" if _tag(definitions[name]) else "section, see below"
    if node.get("title") == "reference":
        return "[code of your own](how-to/plugins.md)"
    if "const" in node:
        return f"`{_plain(node['const'])}`"
    if "enum" in node:
        return ", ".join(f"`{_plain(value)}`" for value in node["enum"])
    for union in ("anyOf", "oneOf", "allOf"):
        if union in node:
            choices = (choice for choice in node[union] if choice.get("title") != SHORT)
            return " or ".join(dict.fromkeys(_kind(choice, definitions) for choice in choices))
    kind = node.get("type", "object")
    if kind == "array":
        return f"list of {_kind(node.get('items', {}), definitions)}"
    if kind in ("number", "integer"):
        return kind + _bounds(node)
    return {"string": "text", "boolean": "true, false", "object": "mapping", "null": "null"}[kind]


def _bounds(node: Node) -> str:
    signs = {"minimum": ">=", "exclusiveMinimum": ">", "maximum": "<=", "exclusiveMaximum": "<"}
    bounds = [f"{sign} {node[key]:g}" for key, sign in signs.items() if key in node and abs(node[key]) < 10**9]
    return f" {', '.join(bounds)}" if bounds else ""


def _references(node: Any) -> Iterator[str]:
    """Yield the definitions that a node refers to, in order."""
    if isinstance(node, Mapping) and node.get("title") != SHORT:
        if "$ref" in node:
            yield node["$ref"].removeprefix(PREFIX)
        for value in node.values():
            yield from _references(value)
    elif isinstance(node, list):
        for value in node:
            yield from _references(value)


def _tag(definition: Node) -> tuple[str, str] | None:
    """Return the key by which a section says which one it is, and what it says; None for a section of its own kind."""
    return next(((key, node["const"]) for key, node in definition["properties"].items() if "const" in node), None)


def _default(value: Any, node: Node, definitions: Node) -> str:
    """Say what holds when a key is left out: for a section its name, as its own keys' defaults stand in its table."""
    if value is None:
        return "none"
    if not isinstance(value, dict):
        return f"`{_plain(value)}`"
    tags = [tag[0] for tag in map(_tag, (definitions[name] for name in _references(node))) if tag]
    return next((f"`{value[tag]}`" for tag in tags if tag in value), "as below")


def _plain(value: Any) -> str:
    """Write a value as YAML would."""
    return value if isinstance(value, str) else json.dumps(value)


def _metric(metric: Metric) -> str:
    """Return a metric as a row of a table."""
    marks = ["tagged"] * metric.tagged + ["timing"] * (not metric.reproducible)
    marks += ["store only"] * (not metric.column and not metric.tagged)
    meaning, runs = metric.meaning.replace("|", "\\|"), ", ".join(FACTS[fact] for fact in metric.when) or "all"
    cells = (f"`{metric.name}`", metric.words, metric.unit, metric.better or "", meaning, runs, ", ".join(marks))
    return f"| {' | '.join(cells)} |\n"


def _part(title: str, members: Mapping[str, type]) -> str:
    return "\n".join([f"{title}\n", *(f"#{_chapter(name, cls)}" for name, cls in members.items())])


def _chapter(name: str, source: object) -> str:
    """Return a docstring as a chapter, without its doctests; what is indented stays as it is."""
    text = (inspect.getdoc(source) or "").split("\n\n>>>")[0]
    return f"## `{name}`\n\n{text}\n"


if __name__ == "__main__":
    (FOLDER / "reference" / "configuration").mkdir(parents=True, exist_ok=True)
    for name, text in pages().items():
        (FOLDER / name).write_text(text)
