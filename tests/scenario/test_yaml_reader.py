from __future__ import annotations

import pytest

from fedsim.scenario.yaml_reader import MAX_BYTES, parse_scalar, parse_yaml_document
from fedsim.scenario.yaml_tree import find_yaml_node_or_ancestor, yaml_node_to_python_value


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1e-3", 0.001),
        ("1E5", 100000.0),
        (".5", 0.5),
        ("1.", 1.0),
        ("+7", 7),
        ("012", 12),
        ("0o17", 15),
        ("0x1F", 31),
        ("-.inf", float("-inf")),
        ("null", None),
        ("TRUE", True),
        ("no", "no"),
        ("on", "on"),
        ("1:30", "1:30"),
        ("1_000", "1_000"),
        ("2020-01-01", "2020-01-01"),
        ("0b1", "0b1"),
        ("-", "-"),
        ("1e", "1e"),
        ("", None),
    ],
)
def test_unquoted_scalars_follow_yaml_1_2_core_schema(text: str, value: object) -> None:
    assert parse_scalar(text) == value
    assert type(parse_scalar(text)) is type(value)


def test_quoted_scalars_are_strings() -> None:
    assert yaml_node_to_python_value(
        parse_yaml_document(b"a: '3'\nb: \"true\"\nc: |\n  1\nd: !!str 3\n", "f").root
    ) == {  # type: ignore[arg-type]
        "a": "3",
        "b": "true",
        "c": "1\n",
        "d": "3",
    }


def test_values_record_line_and_column() -> None:
    document = parse_yaml_document("é: 1\nb:\n  - x\n  - {c: 2}\n".encode(), "f.yaml")
    assert document.root is not None
    places = [find_yaml_node_or_ancestor(document.root, path).location for path in (["é"], ["b", "0"], ["b", "1", "c"])]
    assert [(place.line, place.column) for place in places] == [(1, 4), (3, 5), (4, 9)]


def test_byte_order_mark_is_ignored() -> None:
    assert yaml_node_to_python_value(parse_yaml_document(b"\xef\xbb\xbfname: x\n", "f").root) == {"name": "x"}  # type: ignore[arg-type]


def test_windows_line_endings_are_accepted() -> None:
    document = parse_yaml_document(b"a: 1\r\nb: 2\r\n", "f")
    assert yaml_node_to_python_value(document.root) == {"a": 1, "b": 2}  # type: ignore[arg-type]
    assert find_yaml_node_or_ancestor(document.root, ["b"]).location.line == 2  # type: ignore[arg-type]


def test_aliases_expand_and_explicit_keys_override_merged_keys() -> None:
    text = b"base: &b {x: 1, y: 2}\nlist: [*b, 3]\nown:\n  <<: *b\n  y: 5\nboth:\n  <<: [{y: 7}, *b]\n"
    document = parse_yaml_document(text, "f")
    assert not document.problems
    result = yaml_node_to_python_value(document.root)  # type: ignore[arg-type]
    assert result["list"] == [{"x": 1, "y": 2}, 3]
    assert result["own"] == {"x": 1, "y": 5}
    assert result["both"] == {"x": 1, "y": 7}


def test_values_before_syntax_error_are_kept() -> None:
    document = parse_yaml_document(b"a: 1\nb: {c: 2}\nd: [1, 2\ne: 3\n", "f")
    assert not document.complete
    assert yaml_node_to_python_value(document.root) == {"a": 1, "b": {"c": 2}}  # type: ignore[arg-type]
    assert len(document.problems) == 1


def test_oversized_file_is_not_parsed() -> None:
    document = parse_yaml_document(b"x" * (MAX_BYTES + 1), "f")
    assert document.root is None
    assert "too large" in document.problems[0].message


def test_extreme_nesting_is_rejected() -> None:
    document = parse_yaml_document(b"a: " + b"[" * 8_000_000, "f")
    assert [problem.message for problem in document.problems] == ["values are nested more than 100 deep"]
