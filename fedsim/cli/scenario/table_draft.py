"""Draft the scenario that `fedsim new --data` writes. Every decision about the table is a key with a comment."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.likely_codes import list_likely_codes
from fedsim.data.reading.revealed_labels import ROW_ID, is_numeric_id, is_row_id
from fedsim.data.reading.similar_labels import PLACEHOLDERS
from fedsim.data.reading.table_codes import blank_codes, list_codes
from fedsim.data.reading.table_columns import ColumnError, find_column, has_few_distinct_values
from fedsim.data.reading.table_file import UNNAMED_COLUMN_PREFIX, TableColumn
from fedsim.data.reading.table_options import TableOptions
from fedsim.data.reading.table_parsing import (
    find_client_column,
    list_excluded,
    list_id_columns,
    list_named_features,
    list_named_inputs,
    list_time_columns,
    open_files,
    parse_table,
)
from fedsim.data.table_dates import find_dates
from fedsim.data.table_survey import ColumnContent, survey_column
from fedsim.data.time_split import LeakError, compare_held_out_labels
from fedsim.engine.experiment.auto_data import is_regression
from fedsim.engine.trained.unseen_tests import without_warnings
from fedsim.scenario import Scenario, from_dict
from fedsim.scenario.loading import load_section
from fedsim.tabular.cells import select_columns
from fedsim.tabular.errors import ReadError

MAX_ONE_HOT_VALUES = 50
_CLOCK = re.compile(r"\s*\d+(:\d\d){1,2}([.,]\d+)?\s*")
MAX_LISTED_FEATURES = 60
MAX_CLIENTS = 10
MAX_COHORT = 30
MIN_ROWS_FOR_AUTO = 10_000
"""`auto` can overfit a small table, and the tables on which it has matched tuning are about this large."""
MIN_ROWS_FOR_MLP = 2000
_MIN_ROWS_PER_CLIENT = 25
_COMMENT_COLUMN = 34
_LINE_WIDTH = 120
_ROUNDS = 200
_ORDER = (
    *("clients", "features", "exclude", "ids", "missing_values", "missing", "rename_labels"),
    *("normalize", "scale_label", "time", "split_by", "test_rows"),
)
_GIVEN_COMMENTS = {"label": "the column to predict", "client": "each value of this column is one client"}
_NUMBER_WITH_UNIT = re.compile(r"[-+(]?[$€£]? ?[-+]?\d[\d.,]*\s?[%$€£)-]?")

Entry = tuple[Any, str]
"""The value of a key, and the comment on it."""


@dataclass
class TableDraft:
    """The decisions about one table.

    Attributes
    ----------
    given : the keys under `data` that the user has set. They overrule the decisions.
    unused : the reason for each column that is left out.
    notes : the decisions that the user should check first.
    """

    given: Mapping[str, Any]
    folder: str
    data: dict[str, Entry] = field(default_factory=dict)
    sections: dict[str, Entry] = field(default_factory=dict)
    unused: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        # Until these are decided, placeholders let the given keys pass their checks.
        start = {"clients": 1, "time": "(time)", **self.given, "path": "new"}
        options: TableOptions = load_section("data", start, self.folder, is_stored=False)
        self._options = replace(options, path=self.given["path"], time=options.time if "time" in self.given else None)
        self._file = open_files(self._options, self.folder)[0]
        self._codes: dict[str, list[float | str]] = {}
        self._has_gaps = False

    def decide(self) -> tuple[Scenario, Partitioned]:
        """Make all decisions, and return the scenario with its data. Raise ScenarioError if the user must decide."""
        if not self._file.num_rows:
            parse_table(self._options, self.folder)
        label = find_column(self._file, str(self._options.label), "label")
        name = find_client_column(self._options, self.folder)
        client = None if name is None else find_column(self._file, name, "client")
        others = [index for index in range(len(self._file.names)) if index not in (label, client)]
        self._decide_clients(client)
        self._decide_task(self._file.column(label))
        dates = find_dates(self._file, others)
        times = self._decide_split(dates)
        taken = {index for name in times for index in select_columns(self._file.names, name)}
        self._decide_features([index for index in others if index not in taken], {n for one in dates for n in one})
        with without_warnings():
            data = self._load_without_leak()
            self._list_features()
        self._decide_training(data)
        return self._build(), data

    def _decide_clients(self, client: int | None) -> None:
        if client is None:
            count = int(np.clip(self._file.num_rows // _MIN_ROWS_PER_CLIENT, 2, MAX_CLIENTS))
            if self._options.window is not None:
                self.data["clients"] = 2, "each client gets consecutive rows"
            else:
                self.data["clients"] = count, "the rows are dealt out at random; `partition` makes the clients differ"
            return
        column = self._file.column(client)
        self._has_gaps |= survey_column(column).gaps > 0
        sizes = np.bincount(column.cells.factorize()[1])
        if np.mean(sizes * TableOptions.test_fraction < 1) > 0.1:
            self.data["test_rows"] = "pooled", "many clients have too few rows for a test set of their own"

    def _decide_task(self, column: TableColumn) -> None:
        column, content = self._read_without_codes(column)
        self._has_gaps |= content.gaps > 0
        if "text" in content.kind:
            texts = {text.strip() for text in column.cells.factorize()[0]}
            if unknown := [name for name in PLACEHOLDERS if name in texts]:
                self.data["rename_labels"] = dict.fromkeys(unknown, ""), "these labels are taken for unknown"
                self._has_gaps = True
            elif content.kind == "numbers and text":
                self.data["rename_labels"] = {}, "each value is a class, whether it is a number or not"
            self.sections["task"] = {"loss": "cross_entropy"}, "classification, because the label is text"
        elif content.kind == "whole numbers" and has_few_distinct_values(content.distinct, self._file.num_rows):
            reason = f"classification, because the label has {content.distinct} values; mse for a regression"
            self.sections["task"] = {"loss": "cross_entropy"}, reason
        else:
            reason = f"regression, because the label has {content.distinct:,} different numbers"
            self.sections["task"] = {"loss": "mse"}, reason
            self.data["scale_label"] = True, "train on the standardized label; the scores stay in its unit"

    def _decide_split(self, dates: tuple[tuple[str, ...], ...]) -> tuple[str, ...]:
        """Return the columns that order the rows."""
        if self._options.time is not None or self._options.split_by is not None:
            return list_time_columns(self._options)
        names = [name for one in dates for name in one]
        has_gaps = any(not self._file.column(self._file.names.index(name)).is_text.all() for name in names)
        # A clock without a day may be a duration.
        is_clock = len(names) == 1 and bool(_CLOCK.fullmatch(self._file.cells(self._file.names.index(names[0]))[0]))
        if len(dates) == 1 and not (has_gaps or is_clock):
            self.data["time"] = names[0] if len(names) == 1 else names, "when each row was recorded; no feature"
            self.data["split_by"] = "time", "test on the latest fifth of the rows; or random"
            return dates[0]
        if self._options.window is not None:
            return ()
        self.data["split_by"] = (
            "random",
            "test on a random fifth of the rows; `time: COLUMN` and `time` take the latest",
        )
        if dates:
            advice = f"to predict the future, set `time: {dates[0][0]}` and `split_by: time`"
            if len(dates) > 1:
                fact = "several columns hold dates"
            elif has_gaps:
                fact = "some dates are missing"
                advice += ", after you have filled or removed the rows without one"
            else:
                fact = f"{names[0]!r} may be a duration"
            self.notes.append(f"data.split_by: note: {fact}, so the test rows are drawn at random; {advice}")
        return ()

    def _decide_features(self, indices: list[int], dates: set[str]) -> None:
        ids = []
        named = {index for name in list_named_inputs(self._options) for index in select_columns(self._file.names, name)}
        if list_named_features(self._options):
            indices = [index for index in indices if index in named]
        for index in indices:
            name = self._file.names[index]
            try:
                column, content = self._read_without_codes(self._file.column(index), dates)
            except ReadError as error:
                self.unused[name] = f"needs `{error.option}`" if error.option else "unreadable"
                continue
            if index not in named and (reason := _explain_unusable(column, content)):
                self.unused[name] = reason
                self._codes.pop(name, None)
                continue
            self._has_gaps |= content.gaps > 0
            has_many_texts = "text" in content.kind and content.distinct > MAX_ONE_HOT_VALUES
            is_id = has_many_texts or ("text" not in content.kind and is_numeric_id(name, column.values))
            if is_id and index not in named:
                ids.append(name)
        if len(self.unused) == len(indices) and not named:
            self._refuse_without_features()
        self.data["features"] = "all", "text is one-hot encoded"
        if self.unused:
            self.data["exclude"] = list(self.unused), ""
        if ids:
            self.data["ids"] = ids, "the model learns an embedding for each value"
        if self._codes:
            self.data["missing_values"] = self._codes, "taken for missing readings; [] keeps a column's values"
            self.notes.append(f"data.missing_values: note: {_spell(self._codes)} are taken for missing readings")
        if self._has_gaps:
            self.data["missing"] = "impute", "fill gaps with the median or the most frequent text; or drop"
        else:
            self.data["missing"] = "error", "the table has no gaps; or impute, or drop"
        self.data["normalize"] = "channel", "scale each column of numbers to mean 0 and standard deviation 1"

    def _refuse_without_features(self) -> None:
        problem = f"{self._file.path} has no column to predict the label from"
        if self.unused:
            problem += f", besides {self._describe_unused()}; name one in `data.features` or `data.ids` to use it"
        advice = (
            f"to forecast a series from its past, set `data.window: 12` and `data.features: [{self._options.label}]`"
        )
        raise ColumnError("features", f"{problem}; {advice}")

    def _describe_unused(self) -> str:
        return ", ".join(f"{name} ({reason})" for name, reason in self.unused.items())

    def _read_without_codes(
        self, column: TableColumn, dates: set[str] | tuple[()] = ()
    ) -> tuple[TableColumn, ColumnContent]:
        """Empty the cells that stand for a missing number, and note them."""
        declared = list_codes(self._options.missing_values, column.name)
        column = blank_codes(column, declared or ())
        content = survey_column(column, dates)
        if declared is not None or is_numeric_id(column.name, column.values):
            return column, content
        codes: list[float | str] = []
        if content.kind == "numbers and text" and not has_few_distinct_values(content.distinct, len(column.values)):
            words = {cell.strip() for cell in column.cells.take(np.flatnonzero(column.is_text).tolist())}
            if len(words) <= 3 and column.is_text.mean() < 0.5:
                codes += sorted(words)
        if codes or "text" not in content.kind:
            codes += [int(code) if code.is_integer() else code for code in list_likely_codes(column.values)]
        if not codes:
            return column, content
        self._codes[column.name] = codes
        column = blank_codes(column, codes)
        return column, survey_column(column)

    def _load_without_leak(self) -> Partitioned:
        try:
            data = self._build().load_data()
        except LeakError:
            if "time" not in self.data or "test_rows" in self.given:
                raise
            self.data["test_rows"] = "pooled", "one moment splits all clients, so that none trains on another's future"
            data = self._build().load_data()
        assert isinstance(data, Partitioned)
        assert data.test is not None
        if "time" in self.data and (
            shift := compare_held_out_labels(data.y, data.order, data.test.y, data.num_classes)
        ):
            advice = "unless you want to predict the future, set `split_by: random`"
            self.notes.append(f"data.split_by: note: the latest rows are held out, and {shift}; {advice}")
            self.data["split_by"] = "time", f"the latest rows are held out, and {shift}; or random"
        return data

    def _list_features(self) -> None:
        """Name the features that the reader has kept, unless they are too many to read."""
        config: Any = self._build().data
        table = parse_table(config, self.folder)
        self.unused |= table.left_out
        names = [feature.name for feature in table.features if not feature.is_id]
        if 0 < len(names) <= MAX_LISTED_FEATURES:
            self.data["features"] = names, self.data["features"][1]
            self.data.pop("exclude", None)

    def _decide_training(self, data: Partitioned) -> None:
        rows = len(data.order)
        if rows < MIN_ROWS_FOR_MLP:
            self.sections["model"] = {"name": "linear"}, f"{rows:,} training rows are few for a network such as mlp"
        else:
            self.sections["model"] = {"name": "mlp", "hidden": [64]}, "a small network; or linear"
        training: dict[str, Any] = {"local_steps": 4, "batch_size": 32, "weight_decay": float(f"{1 / rows:.0e}")}
        # `auto` needs scaled inputs.
        has_own_scale = not self.given.keys().isdisjoint(("normalise", "normalize"))
        if rows >= MIN_ROWS_FOR_AUTO and not has_own_scale and not is_regression(data):
            strategy: Entry = {"name": "auto", "weights": "examples"}, "one run without tuning"
        else:
            training |= {"lr": 0.05, "clip_norm": 2, "schedule": {"kind": "cosine", "rounds": "${rounds}"}}
            optimizer = {"kind": "momentum", "momentum": 0.9}
            strategy = {"name": "fedavg", "weights": "examples", "server_optimizer": optimizer}, "FedAvgM"
        self.sections["client"] = training, "local training in each round"
        if data.num_clients > MAX_COHORT:
            self.sections["participation"] = {"kind": "uniform", "size": MAX_COHORT}, "the clients of each round"
        self.sections["strategy"] = strategy
        self.sections["evaluate"] = {"every": 20}, "rounds between evaluations on the test rows"

    def _list_data(self) -> dict[str, Entry]:
        given = {key: (value, _GIVEN_COMMENTS.get(key, "")) for key, value in self.given.items()}
        decided = {key: entry for key, entry in self.data.items() if key not in given}
        if "exclude" in given and "exclude" in self.data:
            given["exclude"] = [*list_excluded(self._options), *self.data["exclude"][0]], ""
        if "ids" in given and "ids" in self.data:
            given["ids"] = [*list_id_columns(self._options), *self.data["ids"][0]], self.data["ids"][1]
        if "normalise" in given:
            del decided["normalize"]
        if isinstance(self.given.get("missing_values"), Mapping) and self._codes:
            given["missing_values"] = self._codes | self.given["missing_values"], self.data["missing_values"][1]
        return given | dict(sorted(decided.items(), key=lambda item: _ORDER.index(item[0])))

    def _build(self) -> Scenario:
        sections = {"model": "linear"} | {key: value for key, (value, _) in self.sections.items()}
        data = {key: value for key, (value, _) in self._list_data().items()}
        return from_dict({"name": "new", "rounds": _ROUNDS, "data": data, **sections}, folder=self.folder)

    def write(self) -> str:
        """Return the scenario as YAML, below its name."""
        lines = [f"rounds: {_ROUNDS}", "", "data:"]
        for key, entry in self._list_data().items():
            lines += _write_entry(f"  {key}", *entry)
            if key == "features" and self.unused and key not in self.given:
                text = self._describe_unused()
                lines += textwrap.wrap(
                    f"Not used: {text}", _LINE_WIDTH, initial_indent="  # ", subsequent_indent="  # "
                )
        lines.append("")
        for key, entry in self.sections.items():
            lines += _write_entry(key, *entry)
        return "\n".join(lines) + "\n"


def _explain_unusable(column: TableColumn, content: ColumnContent) -> str | None:
    if content.distinct < 2:
        return "constant" if content.distinct else "empty"
    if column.name.startswith(UNNAMED_COLUMN_PREFIX):
        return "unnamed, like a saved index"
    if content.kind == "dates":
        return "dates"
    if "text" not in content.kind:
        return ROW_ID if is_row_id(column.name, column.values) else None
    present = len(column.values) * (1 - content.gaps)
    if content.distinct > present / 2:
        return "text that rarely repeats"
    is_few = has_few_distinct_values(content.distinct, len(column.values))
    has_units = _NUMBER_WITH_UNIT.fullmatch(column.cells.take([int(column.is_text.argmax())])[0].strip())
    if not is_few and (has_units or (content.kind == "numbers and text" and column.is_text.mean() < 0.5)):
        return "numbers that are mixed with text"
    return None


def _write_entry(key: str, value: Any, comment: str) -> Iterator[str]:
    """Yield a key on one line if it fits, and otherwise with a line for each entry."""
    line = f"{key}: {_spell(value)}"
    if not comment:
        yield line
    elif max(len(line), _COMMENT_COLUMN) + len(comment) + 4 <= _LINE_WIDTH or not isinstance(value, dict | list):
        yield f"{line:<{_COMMENT_COLUMN}}  # {comment}"
    else:
        yield f"{key + ':':<{_COMMENT_COLUMN}}  # {comment}"
        indent = " " * (len(key) - len(key.lstrip()) + 2)
        if isinstance(value, list):
            yield from (f"{indent}- {_spell(item)}" for item in value)
        else:
            yield from (f"{indent}{_spell(name)}: {_spell(item)}" for name, item in value.items())


def _spell(value: Any) -> str:
    """Return a value in YAML's flow style.

    >>> _spell({"no": [0.5, "a b"], "size": 1e-05})
    '{"no": [0.5, "a b"], size: 0.00001}'
    """
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_spell(name)}: {_spell(item)}" for name, item in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_spell, value))}]"
    if isinstance(value, float):
        return np.format_float_positional(value, trim="0")
    is_word = isinstance(value, str) and re.fullmatch(r"[A-Za-z][\w./-]*", value)
    if is_word and value.lower() not in ("true", "false", "yes", "no", "on", "off", "null", "nan", "inf"):
        return str(value)
    # A JSON value is valid YAML.
    return json.dumps(value, ensure_ascii=False)
