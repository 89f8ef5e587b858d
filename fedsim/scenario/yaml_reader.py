"""Parse YAML text into a tree with source locations, and collect all errors in the text.

The tree is built from libyaml's events. PyYAML's `compose()` is not suitable: it returns nothing after a syntax error,
accepts duplicate keys, and recurses in C, so that a few thousand nested brackets crash the process.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import yaml

from fedsim.core import Problem
from fedsim.scenario.error_messages import format_value
from fedsim.scenario.yaml_tree import (
    ListNode,
    MappingEntry,
    MappingNode,
    Node,
    ScalarNode,
    SourceKind,
    SourceLocation,
    UnparsableYamlValue,
    yaml_node_to_python_value,
)

MAX_BYTES = 16 * 1024 * 1024
MAX_DEPTH = 100
MAX_PROBLEMS = 200
MAX_VALUES = 2_000_000
MAX_ALIAS_EXPANSION = 1_000_000
"""The maximum number of values that YAML aliases may repeat. A few nested aliases can expand to billions."""

_FORBIDDEN = re.compile("[^\t\n\r\x20-\x7e\x85\xa0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
_PLAIN_TAGS = {"tag:yaml.org,2002:" + kind for kind in ("str", "int", "float", "bool", "null", "map", "seq")}


@dataclass(frozen=True)
class ParsedYamlDocument:
    """A parsed YAML document. `complete` is False if a syntax error ended it early; keys may then be missing."""

    root: Node | None
    problems: tuple[Problem, ...] = ()
    complete: bool = True


def parse_yaml_document(data: bytes, file: str, source: SourceKind = "file") -> ParsedYamlDocument:
    """Parse one YAML document. Invalid input is reported in the result's `problems` and never raises an exception."""

    def reject(message: str, line: int = 1, column: int = 1) -> ParsedYamlDocument:
        return ParsedYamlDocument(None, (Problem(file, line, column, "", message),), complete=False)

    if len(data) > MAX_BYTES:
        return reject(f"the file is too large; a scenario may have up to {MAX_BYTES:,} bytes")
    if data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        return reject("the file is UTF-16 text; save it as UTF-8")
    data = data.removeprefix(BOM_UTF8)
    if b"\0" in data:
        return reject("this is not a text file (it contains NUL bytes)", *_get_line_and_column(data, data.index(b"\0")))
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError as error:
        location = _get_line_and_column(data, error.start)
        return reject(f"this is not UTF-8 text (byte 0x{data[error.start]:02x}); save the file as UTF-8", *location)
    problems = [_report_forbidden_character(text, match, file) for match in list(_FORBIDDEN.finditer(text))[:20]]
    # Remove the forbidden characters, so that the parser can continue and find further errors.
    return _YamlTreeBuilder(file, source, problems).compose(_FORBIDDEN.sub("", text) if problems else text)


def _get_line_and_column(data: bytes, offset: int) -> tuple[int, int]:
    start = data.rfind(b"\n", 0, offset) + 1
    return data.count(b"\n", 0, offset) + 1, len(data[start:offset].decode("utf-8", "replace")) + 1


def _report_forbidden_character(text: str, match: re.Match[str], file: str) -> Problem:
    line = text.count("\n", 0, match.start()) + 1
    column = match.start() - text.rfind("\n", 0, match.start())
    return Problem(
        file, line, column, "", f"a control character (0x{ord(match.group()):02x}) is not allowed; remove it"
    )


class _StopYamlParsing(Exception):  # noqa: N818  (used for control flow, not as an error)
    """Raised inside the YAML parser to skip the rest of the text after a fatal error."""


@dataclass
class _UnfinishedListOrMapping:
    """A YAML list or mapping whose end the parser has not reached yet.

    `nodes` holds the items read so far. For a mapping, it alternates keys and values.
    """

    mapping: bool
    location: SourceLocation
    anchor: str | None
    nodes: list[Node] = field(default_factory=list)
    size: int = 1
    broken: bool = False


class _YamlTreeBuilder:
    """Builds a tree with source locations from the events of a YAML parser, and collects errors."""

    def __init__(self, file: str, source: SourceKind, problems: list[Problem]) -> None:
        self.file = file
        self.source = source
        self.problems = problems
        self.open: list[_UnfinishedListOrMapping] = []
        self.anchors: dict[str, tuple[Node, int] | None] = {}
        self.root: Node | None = None
        self.count = 0

    def compose(self, text: str) -> ParsedYamlDocument:
        complete = True
        try:
            self._process_parser_events(yaml.parse(text, Loader=yaml.CSafeLoader))
        except yaml.MarkedYAMLError as error:
            self._report_syntax_error(error, text)
            complete = False
        except _StopYamlParsing:
            complete = False
        if not complete and self.open:
            self.root = self._build_list_or_mapping_node(self.open[0])  # The part before the error is still validated.
        return ParsedYamlDocument(self.root, tuple(self.problems), complete)

    def _process_parser_events(self, events: Iterable[Any]) -> None:
        documents = 0
        for event in events:
            if isinstance(event, yaml.ScalarEvent):
                self._add_yaml_node_to_parent(self._read_scalar(event), 1, event.anchor)
            elif isinstance(event, yaml.CollectionStartEvent):
                self._begin_list_or_mapping(event)
            elif isinstance(event, yaml.CollectionEndEvent):
                collection = self.open.pop()
                self._add_yaml_node_to_parent(
                    self._build_list_or_mapping_node(collection), collection.size, collection.anchor
                )
            elif isinstance(event, yaml.AliasEvent):
                self._resolve_alias(event)
            elif isinstance(event, yaml.DocumentStartEvent):
                documents += 1
                if documents > 1:
                    self._report_problem(
                        self._get_event_source_location(event),
                        "a second document starts here; a scenario file must hold only one YAML document",
                    )
                    return

    def _get_event_source_location(self, event: Any) -> SourceLocation:
        return SourceLocation(self.file, event.start_mark.line + 1, event.start_mark.column + 1, self.source)

    def _report_problem(self, location: SourceLocation, message: str, key: str = "") -> None:
        if len(self.problems) < MAX_PROBLEMS:
            self.problems.append(Problem(location.file, location.line, location.column, key, message))

    def _abort_parsing(self, location: SourceLocation, message: str) -> None:
        self._report_problem(location, message)
        raise _StopYamlParsing

    def _format_current_key(self) -> str:
        """Return the dotted key of the YAML value that is being parsed."""
        names = []
        for level in self.open:
            last = level.nodes[-1] if level.mapping and len(level.nodes) % 2 else None
            if last is not None or not level.mapping:
                names.append(str(last.value) if isinstance(last, ScalarNode) else str(len(level.nodes)))
        return ".".join(names)

    def _read_scalar(self, event: Any) -> ScalarNode:
        location = self._get_event_source_location(event)
        unquoted = event.style is None or event.style == ""
        if event.tag is None or event.tag == "!":
            return ScalarNode(parse_scalar(event.value) if unquoted and event.tag is None else event.value, location)
        if not self._check_yaml_tag_is_allowed(event):
            return ScalarNode(UnparsableYamlValue(), location)
        if event.tag.endswith(":str"):
            return ScalarNode(event.value, location)
        value = parse_scalar(event.value)
        if event.tag.endswith(":float"):
            value = float(value) if isinstance(value, int) else _UNDOTTED_FLOATS.get(event.value, value)
        return ScalarNode(value, location)

    def _check_yaml_tag_is_allowed(self, event: Any) -> bool:
        if event.tag in (None, "!") or event.tag in _PLAIN_TAGS:
            return True
        tag = event.tag.replace("tag:yaml.org,2002:", "!!")
        self._report_problem(
            self._get_event_source_location(event),
            f"the tag {tag} is not allowed; a scenario may hold only plain values",
            self._format_current_key(),
        )
        return False

    def _begin_list_or_mapping(self, event: Any) -> None:
        location = self._get_event_source_location(event)
        if len(self.open) >= MAX_DEPTH:
            self._abort_parsing(location, f"values are nested more than {MAX_DEPTH} deep")
        if event.anchor:
            # Marks it as unfinished: an alias to it from inside would recurse forever.
            self.anchors[event.anchor] = None
        mapping = isinstance(event, yaml.MappingStartEvent)
        self.open.append(
            _UnfinishedListOrMapping(mapping, location, event.anchor, broken=not self._check_yaml_tag_is_allowed(event))
        )

    def _resolve_alias(self, event: Any) -> None:
        location = self._get_event_source_location(event)
        if event.anchor not in self.anchors:
            self._report_problem(
                location,
                f"*{event.anchor} refers to an undefined anchor; write &{event.anchor} before it",
                self._format_current_key(),
            )
            self._add_yaml_node_to_parent(ScalarNode(UnparsableYamlValue(), location), 1, None)
            return
        anchored = self.anchors[event.anchor]
        if anchored is None:
            self._report_problem(location, f"*{event.anchor} would contain itself", self._format_current_key())
            self._add_yaml_node_to_parent(ScalarNode(UnparsableYamlValue(), location), 1, None)
        else:
            self._add_yaml_node_to_parent(anchored[0], anchored[1], None)

    def _add_yaml_node_to_parent(self, node: Node, size: int, anchor: str | None) -> None:
        self.count += 1
        if self.count > MAX_VALUES:
            self._abort_parsing(node.location, f"the file holds more than {MAX_VALUES:,} values")
        if anchor:
            self.anchors[anchor] = (node, size)
        if not self.open:
            self.root = node
            return
        level = self.open[-1]
        level.nodes.append(node)
        level.size += size
        # Written values count on both sides, so the difference is the repeated values.
        if level.size > self.count + MAX_ALIAS_EXPANSION:
            self._abort_parsing(level.location, f"aliases repeat more than {MAX_ALIAS_EXPANSION:,} values here")

    def _build_list_or_mapping_node(self, collection: _UnfinishedListOrMapping) -> Node:
        if collection.broken:
            return ScalarNode(UnparsableYamlValue(), collection.location)
        if not collection.mapping:
            return ListNode(tuple(collection.nodes), collection.location)
        entries: dict[str, MappingEntry] = {}
        merged: list[Node] = []
        # After a syntax error, the last key can lack a value.
        for key, value in zip(collection.nodes[::2], collection.nodes[1::2], strict=False):
            name = self._read_key_name(key)
            if name is None:
                continue
            if name == "<<":
                merged.extend(value.items if isinstance(value, ListNode) else [value])
            elif name in entries:
                first = entries[name].key_location
                text = f"this key was already given in line {first.line}; remove the duplicate"
                self._report_problem(key.location, text, ".".join(filter(None, [self._format_current_key(), name])))
            else:
                entries[name] = MappingEntry(key.location, value)
        for source in merged:
            if isinstance(source, MappingNode):
                entries = {**source.entries, **entries}  # Explicit keys override merged keys.
            else:
                self._report_problem(
                    source.location, "`<<` takes a mapping, or a list of mappings", self._format_current_key()
                )
        return MappingNode(entries, collection.location)

    def _read_key_name(self, key: Node) -> str | None:
        if isinstance(key, ScalarNode) and isinstance(key.value, str):
            return key.value
        text = format_value(yaml_node_to_python_value(key))
        self._report_problem(
            key.location,
            f"a key must be text, got {text}; put it in quotes to use it as text",
            self._format_current_key(),
        )
        return None

    def _report_syntax_error(self, error: yaml.MarkedYAMLError, text: str) -> None:
        problem = str(error.problem or error)
        mark = error.problem_mark
        start = error.context_mark
        # For these errors, the start of the key or quote is more useful than the place where the parser gave up.
        if problem in ("could not find expected ':'", "found unexpected end of stream") and start:
            mark = start
            start = None
        location = SourceLocation(self.file, mark.line + 1, mark.column + 1) if mark else SourceLocation(self.file)
        if "nesting" in problem:  # Newer parsers have their own depth limit, which they can reach before ours.
            self._report_problem(location, f"values are nested more than {MAX_DEPTH} deep")
            return
        line = "".join(text.splitlines()[location.line - 1 : location.line])
        if line[: location.column].endswith("${"):
            advice = 'inside { } or [ ], a value with ${...} needs quotes, as in {rounds: "${rounds}"}'
            self._report_problem(location, f"not valid YAML: {advice}")
            return
        opened = f"; it starts in line {start.line + 1}" if start and mark and start.line != mark.line else ""
        self._report_problem(location, f"not valid YAML: {_explain_syntax_error(problem, error.context)}{opened}")


def _explain_syntax_error(problem: str, context: Any) -> str:
    for start, explanation in _SYNTAX_MESSAGES.items():
        if problem.startswith(start):
            return explanation
    return problem if not context else f"{problem} ({context})"


_SYNTAX_MESSAGES = {
    "found character that cannot start": "a value cannot start with this character; indent with spaces, not tabs, "
    "and quote text that starts with @, % or `",
    "found a tab character": "indent with spaces, not tabs",
    "mapping values are not allowed": "`:` is not expected here; check the indentation, or quote text that holds `: `",
    "could not find expected ':'": "this line has no `key: value`",
    "found unexpected end of stream": "this quote is never closed",
    "did not find expected key": "a key is expected here; keys of one mapping start in the same column",
    "did not find expected ',' or ']'": "this list needs `,` between its values and `]` at its end",
    "did not find expected ',' or '}'": "this mapping needs `,` between its values and `}` at its end",
    "did not find expected '-' indicator": "`- ` is expected here; items of one list start in the same column",
}

_CONSTANTS: dict[str, bool | float | None] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL"), None),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
    **dict.fromkeys((s + w for s in ("", "+") for w in (".inf", ".Inf", ".INF")), float("inf")),
    **dict.fromkeys(("-.inf", "-.Inf", "-.INF"), float("-inf")),
    **dict.fromkeys((".nan", ".NaN", ".NAN"), float("nan")),
}
_UNDOTTED_FLOATS = {word: float(word) for word in ("inf", "-inf", "nan")}
"""The spellings of infinity and NaN that earlier releases wrote, as in `!!float inf`."""
_NON_STRING_STARTS = frozenset("+-.0123456789~nNtTfF")
"""The characters that a YAML number, boolean or null can start with."""
_OCTAL_OR_HEX = re.compile(r"0o[0-7]+\Z|0x[0-9a-fA-F]+\Z")
_NUMBER = re.compile(r"[-+]?(?:(?P<whole>[0-9]+)|(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?)\Z")
_MAX_DIGITS = 400
"""YAML integers with more digits stay strings. No key needs them, and Python cannot parse more than 4,300 digits."""


def parse_scalar(text: str) -> str | int | float | bool | None:
    """Return the value of an unquoted scalar, by the rules of YAML 1.2.

    >>> [parse_scalar(word) for word in ("1e-3", "no", "012", "1:30", "0o17", "-.inf", "~", "True", "1_000")]
    [0.001, 'no', 12, '1:30', 15, -inf, None, True, '1_000']
    """
    if text and text[0] not in _NON_STRING_STARTS:
        return text
    if text in _CONSTANTS:
        return _CONSTANTS[text]
    if len(text) > _MAX_DIGITS:
        return text
    if number := _NUMBER.match(text):
        return int(text) if number["whole"] else float(text)
    return int(text, 0) if _OCTAL_OR_HEX.match(text) else text


def parse_yaml_text(text: str) -> Any:
    """Parse YAML text into dicts, lists and scalars, by the same rules as a scenario file.

    Parameters
    ----------
    text : the YAML text. Errors in it are ignored.

    Returns
    -------
    The value, or None if nothing could be parsed.

    Examples
    --------
    >>> parse_yaml_text("{lr: 0.1, hidden: [32]}")
    {'lr': 0.1, 'hidden': [32]}
    """
    root = parse_yaml_document(text.encode(), "", "--set").root
    return None if root is None else yaml_node_to_python_value(root)
