"""Parse a split file: the indices of each client's examples, as JSON or as a printed Python value."""

from __future__ import annotations

import ast
import json
import re
import reprlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any

from fedsim.core.client_names import parse_whole_number
from fedsim.plugins.python_parser import PARSER_LOCK
from fedsim.tabular.decoding import decode

_PART = re.compile(r"(?:(train)(?:ing)?|(test)(?:ing)?|(val)(?:id|idation)?)(?:[_ -]?(?:set|ids?|idxs?|indices))?")
_PICKLE = re.compile(rb"\x80[\x02-\x05]|\([dl]p[0-9]+\n|[}\]]q[\x00\x01]")
_SAVE_AS_JSON = "save it with json.dump({str(client): [int(i) for i in rows] for client, rows in split.items()}, file)"
_EXAMPLE = 'must hold a list of indices for each client, such as {"0": [0, 3], "1": [1, 2]}'
_CONTAINERS = ("array", "tensor", "list", "set", "dict", "OrderedDict", "defaultdict")

Pairs = tuple[tuple[Any, Any], ...]
"""A mapping. Pairs keep a repeated key, which a dict would drop."""


@dataclass
class Split:
    """The indices of a split file.

    Attributes
    ----------
    train, test : the lists by client name. `train` is in the order of the clients' IDs.
    shared_test : the test examples that belong to no client.
    unused : the validation examples.
    """

    train: dict[str, list[int]] = field(default_factory=dict)
    test: dict[str, list[int]] = field(default_factory=dict)
    shared_test: list[int] = field(default_factory=list)
    unused: list[int] = field(default_factory=list)


@lru_cache(maxsize=2)
def parse_split(content: bytes, path: Path, encoding: str | None = None) -> Split:
    """Parse a file's content, or raise ValueError or ReadError.

    >>> split = parse_split(b"{'Oslo': {'train': array([0, 3]), 'test': [1]}}", Path("split.txt"))
    >>> split.train, split.test
    ({'Oslo': [0, 3]}, {'Oslo': [1]})
    """
    split = Split()
    seen = set()
    for client, part, value in _list_entries(_parse_value(content, path, encoding)):
        owner = f"the key {part}" if client is None else f"client {client}"
        if (client, part) in seen:
            raise ValueError(f"{owner} is listed twice; join its lists")
        seen.add((client, part))
        indices = _check_indices(owner, value, may_be_empty=part != "train")
        if part == "val":
            split.unused += indices
        elif client is None:
            split.shared_test += indices
        else:
            (split.train if part == "train" else split.test)[client] = indices
    for client, _ in seen:
        if client is not None and client not in split.train:
            raise ValueError(f"client {client} needs a list `train` of at least one index")
    if not split.train:
        raise ValueError(_EXAMPLE)
    _reject_repeats(split.train)
    _reject_repeats(split.test)
    if all(re.fullmatch("-?[0-9]+", name) for name in split.train):
        if len({*map(parse_whole_number, split.train)}) < len(split.train):
            raise ValueError("spells a client's number in two ways; join its lists")
        split.train = dict(sorted(split.train.items(), key=lambda pair: int(pair[0])))
    return split


def _list_entries(parsed: Any) -> Iterator[tuple[str | None, str, Any]]:
    """Yield (client, part, indices). The client is None for a part that is not divided among the clients."""
    for key, value in _list_pairs(parsed):
        part = _name_part(key)
        if part is None and isinstance(value, tuple):
            for inner, indices in value:
                if (inner_part := _name_part(str(inner))) is None:
                    raise ValueError(f"client {key} has the key {inner!r}; use train, val and test")
                yield key, inner_part, indices
        elif part is None:
            yield key, "train", value
        elif isinstance(value, tuple) or (isinstance(value, list) and value and isinstance(value[0], list)):
            yield from ((client, part, indices) for client, indices in _list_pairs(value))
        elif part == "train":
            raise ValueError(f"the key {key} is no client; divide it into a list of indices for each client")
        else:
            yield None, part, value


def _list_pairs(parsed: Any) -> list[tuple[str, Any]]:
    if not isinstance(parsed, list | tuple):
        raise ValueError(_EXAMPLE)
    return [(str(key), value) for key, value in (enumerate(parsed) if isinstance(parsed, list) else parsed)]


def _name_part(key: str) -> str | None:
    found = _PART.fullmatch(key.strip().lower())
    return None if found is None else found[found.lastindex or 0]


def _check_indices(owner: str, value: Any, *, may_be_empty: bool) -> list[int]:
    if not isinstance(value, list) or not (value or may_be_empty):
        raise ValueError(f"{owner} needs a list of at least one index")
    for index in value:
        if type(index) not in (int, float) or index % 1 != 0 or index < 0:
            raise ValueError(f"{owner} has the index {reprlib.repr(index)}; use whole numbers from 0")
    return [int(index) for index in value]


def _reject_repeats(lists: dict[str, list[int]]) -> None:
    owners: dict[int, str] = {}
    for name, indices in lists.items():
        for index in indices:
            if index in owners:
                raise ValueError(f"client {name} repeats the index {index} of client {owners[index]}; list it once")
            owners[index] = name


def _parse_value(content: bytes, path: Path, encoding: str | None) -> Any:
    """Return the file's value, with `Pairs` for each mapping. No code in the file is run."""
    if _PICKLE.match(content):
        raise ValueError(f"is a pickle, which fedsim never loads because it can run code; {_SAVE_AS_JSON}")
    if content.startswith((b"\x93NUMPY", b"PK\x03\x04")):
        raise ValueError(f"is a file of NumPy or PyTorch, which may hold a pickle and is not loaded; {_SAVE_AS_JSON}")
    text = decode(content, path, encoding)
    try:
        return json.loads(text, object_pairs_hook=tuple)
    except (json.JSONDecodeError, RecursionError) as error:
        json_error = error
    try:
        with PARSER_LOCK:
            tree = ast.parse(re.sub(r"(?<=defaultdict\()<[^>]*>, ", "", text.strip()), mode="eval")
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        raise ValueError(f"is neither JSON nor a printed Python dict: {json_error}") from None
    return _convert_python_value(tree.body)


def _convert_python_value(node: ast.expr | None) -> Any:
    match node:
        case ast.Constant(value=value) if value is Ellipsis:
            raise ValueError(f"has `...` in place of indices, because printing shortened a list; {_SAVE_AS_JSON}")
        case ast.Constant(value=value):
            return value
        case ast.UnaryOp(op=ast.USub(), operand=ast.Constant(value=int(value))):
            return -value
        case ast.List(elts=items) | ast.Tuple(elts=items) | ast.Set(elts=items):
            return [_convert_python_value(item) for item in items]
        case ast.Dict(keys=keys, values=values):
            return tuple(zip(map(_convert_python_value, keys), map(_convert_python_value, values), strict=True))
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name), args=[argument]):
            value = _convert_python_value(argument)
            if name == "OrderedDict" and isinstance(value, list):
                if all(isinstance(pair, list) and len(pair) == 2 for pair in value):
                    return tuple(map(tuple, value))
            elif name in _CONTAINERS or re.fullmatch(r"u?int[0-9]+|float[0-9]+|str_", name):
                return value
    line = getattr(node, "lineno", 1)
    raise ValueError(f"line {line} has Python code other than lists and dicts of numbers; {_SAVE_AS_JSON}")
