"""Write the page of the Python interface, api.md, from signatures and docstrings.

python docs/api.py
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from dataclasses import is_dataclass
from functools import cached_property
from pathlib import Path
from types import FunctionType
from typing import Any

import fedsim
from fedsim import core, flower
from fedsim.analysis.comparison import Comparison
from fedsim.analysis.phase.map import PhaseMap
from fedsim.study.sweep import Sweep

FOLDER = Path(__file__).parent
HEAD = """\
# The Python interface

*Written by `python docs/api.py` from signatures and docstrings; do not edit it by hand.*

`import fedsim` loads neither torch nor Ray; what is asked for is loaded when it is asked for. Scenarios and their keys
are on [pages of their own](configuration.md), code that a scenario names in [Code of your own](../how-to/plugins.md).
"""
ROOMS = {
    "fedsim": "What `import fedsim` gives.",
    "What they return": "Results, beside `fedsim.Run`. In a notebook each shows itself as a table.",
    "fedsim.flower": "For a ServerApp of your own: [Flower, both ways](../how-to/flower.md).",
    "fedsim.core": "The contracts that strategies, processes and local work are written against.",
}
SECTION = re.compile(r"^(Parameters|Attributes|Returns|Raises|Examples)\n-+$", re.MULTILINE)
WIDTH = 100


def pages() -> dict[str, str]:
    """Return the page by the name of its file."""
    own = {name: getattr(fedsim, name) for name in fedsim.__all__ if not name.startswith("_")}
    found = {
        "fedsim": own,
        "What they return": {cls.__name__: cls for cls in (Comparison, Sweep, PhaseMap)},
        "fedsim.flower": {name: getattr(flower, name) for name in flower.__all__},
        "fedsim.core": {name: getattr(core, name) for name in core.__all__ if name not in own},
    }
    parts = [HEAD]
    for room, members in found.items():
        parts.append(f"## {room if ' ' in room else f'`{room}`'}\n\n{ROOMS[room]}\n")
        prefix = f"{room}." if room != "What they return" else ""
        # functions first, then classes, then names of types
        ordered = sorted(members.items(), key=lambda member: (_order(member[1]), member[0].lower()))
        parts += [_member(prefix + name, thing) for name, thing in ordered]
    return {"reference/python-api.md": "\n".join(parts)}


def _order(thing: Any) -> int:
    return 0 if inspect.isroutine(thing) else 1 if inspect.isclass(thing) else 2


def _member(name: str, thing: Any) -> str:
    if _order(thing) == 2:
        return f"### `{name}`\n\nA name for the type `{_plain(thing)}`.\n"
    text = f"### `{name}`\n\n{_signature(name.rpartition('.')[2], thing)}{_text(thing)}\n"
    if inspect.isclass(thing) and issubclass(thing, core.FedsimError):
        text += f"\nExit code {thing.exit_code}.\n"
    return text + "".join(_parts(thing)) if inspect.isclass(thing) else text


def _plain(alias: Any) -> str:
    """Return a type as one writes it."""
    text = re.sub(r"\b(?:typing|collections\.abc|fedsim(?:\.\w+)*)\.", "", str(alias))
    return re.sub(r"numpy\.ndarray\[.*?numpy\.dtype\[(.*?)\]\]", r"numpy.ndarray[\1]", text)


def _signature(name: str, thing: Any) -> str:
    """Return the call as a block of code; none for what nobody calls."""
    if inspect.isclass(thing) and not is_dataclass(thing):
        return ""
    signature, shown, named = inspect.signature(thing), [], False
    for one in signature.parameters.values():
        if one.kind is one.KEYWORD_ONLY and not named:
            shown, named = [*shown, "*"], True
        shown.append(_parameter(one))
    end = "" if inspect.isclass(thing) else f" -> {signature.return_annotation}"
    line = f"{name}({', '.join(shown)}){end}"
    if len(line) > WIDTH:
        line = f"{name}(\n" + "".join(f"    {one},\n" for one in shown) + f"){end}"
    return f"```py\n{line}\n```\n\n"


def _parameter(one: inspect.Parameter) -> str:
    """Return a parameter as it stands in the source, where annotations are texts."""
    star = "**" if one.kind is one.VAR_KEYWORD else ""
    plain = one.default is None or isinstance(one.default, str | int | float | tuple)
    default = "" if one.default is one.empty else f" = {one.default!r}" if plain else " = ..."
    return f"{star}{one.name}: {one.annotation}{default}"


def _parts(cls: type) -> Iterator[str]:
    """Yield the public methods and properties that a class has of its own, a line or two each."""
    lines = []
    for name, value in vars(cls).items():
        bound = value.__func__ if isinstance(value, classmethod | staticmethod) else value
        if name.startswith("_") or not isinstance(bound, FunctionType | property | cached_property):
            continue
        first = (inspect.getdoc(bound) or "").split("\n\n")[0].replace("\n", " ")
        call = ""
        if isinstance(bound, FunctionType):
            given = [one for one in inspect.signature(bound).parameters if one not in ("self", "cls")]
            call = f"({', '.join(given)})"
        lines.append(f"- `{name}{call}`: {first}\n")
    if lines:
        yield "\n*Methods and properties*\n\n" + "".join(lines)


def _text(thing: Any) -> str:
    """Return a docstring as Markdown: its sections as lists, without doctests."""
    doc = inspect.getdoc(thing) or ""
    if inspect.isclass(thing) and doc.startswith(f"{thing.__name__}("):
        return ""  # what dataclasses write by themselves
    found = re.split(r"\n+>>> ", doc)[0]
    pieces = SECTION.split(found)
    parts = [pieces[0].strip()]
    for title, body in zip(pieces[1::2], pieces[2::2], strict=True):
        text = body.strip("\n")
        if title == "Examples":
            parts.append("```py\n" + inspect.cleandoc("\n" + text.replace("::\n", "", 1)).strip("\n") + "\n```")
            continue
        items = re.split(r"\n(?=\S)", text)
        parts.append(f"*{title}*\n\n" + "\n".join(map(_item, items)))
    return "\n\n".join(part for part in parts if part)


def _item(text: str) -> str:
    """Return `name : meaning` as an item of a list."""
    name, colon, meaning = text.partition(" : ")
    said = " ".join((meaning if colon else text).split())
    return f"- `{name}`: {said}" if colon else f"- {said}"


if __name__ == "__main__":
    for file, content in pages().items():
        (FOLDER / file).write_text(content)
