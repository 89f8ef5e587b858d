"""The keys of the dataset `table`, which its readers and checks share."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Literal

from annotated_types import Ge, Gt, Le, Len, Lt, MinLen

from fedsim.core.config.input_files import InputPath
from fedsim.data.config import DatasetConfig, SplitSeed
from fedsim.data.partitions import IID, AnyPoolPartition
from fedsim.data.reading.normalization import ChannelStatistics
from fedsim.data.time_split import SplitBy
from fedsim.tabular.numbers import DecimalMark

if TYPE_CHECKING:
    from fedsim.data.reading.table_columns import ParsedTable
    from fedsim.data.reading.table_file import TableFile

Codes = tuple[float | str, ...]
LabelValue = str | int | float | bool
MissingValuePolicy = Literal["error", "drop", "impute"]
RepeatedTimes = Literal["auto", "ordered", "error", "first", "last", "mean"]


@dataclass(frozen=True, kw_only=True)
class TableOptions(DatasetConfig):
    """The fields of `Table`."""

    dataset: str
    path: InputPath
    """The table file, or a folder with one file for each client, relative to the scenario file."""
    label: Annotated[str, MinLen(1)] | Annotated[tuple[str, ...], MinLen(1)] | None = None
    """The name of the column to predict, or a list of numeric columns, such as `[event, time]` for survival. A name
    may be a pattern, such as `label:*`. It is required, except for a language model."""
    features: Annotated[tuple[str, ...], MinLen(1)] | Literal["all"] | None = None
    """The input columns, by name or pattern, or `all`. Text columns are one-hot encoded. The default is every named
    column of numbers. Row IDs, numbers with a name such as `product_id`, and the other columns of a one-hot label are
    used only if they are listed by name."""
    exclude: Annotated[str, MinLen(1)] | tuple[str, ...] | None = None
    """Columns that are no features, even if `features` has them. In a pattern such as `label:*`, `*` stands for any
    text, and `?` for one character."""
    ids: Annotated[str, MinLen(1)] | tuple[str, ...] | None = None
    """Columns of categories for embeddings, by name or pattern, which may include `client`. They are features even if
    `features` omits them, and are never scaled or one-hot encoded. The values in the training rows are numbered from 1.
    Any other value is 0, and so is an empty cell under `missing: impute`. A run that starts from another run's weights
    keeps that run's numbers."""
    one_hot_label: bool = False
    """Make one class of each column in `label`. A row without exactly one 1 in these columns has no label."""
    client: Annotated[str, MinLen(1)] | None = None
    """The column of client ids. Each distinct value is one client; clients are numbered in sorted order."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of clients. It is not needed with `client` or a folder. With `window`, each gets consecutive rows."""
    partition: AnyPoolPartition = IID
    """How the rows are partitioned among the clients, if there is no `client` column."""
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.2
    """The share of rows held out as the test set. By default, it is stratified by class, or taken from each client and
    rounded down if there is a `client` column."""
    test_rows: Literal["per_client", "pooled"] | None = None
    """`pooled` draws `test_fraction` and `validation` from all rows together, so that users with few rows are tested
    too. A user without a training row is then no client. `per_client` tests each client on its own latest rows,
    even if others train on later ones."""
    test_after: float | str | None = None
    """Test on all rows from this value of `time` on, instead of `test_fraction`. Write it as in the file, or like
    2024, 2024-03 or 2024-03-25. `validation` takes the latest rows before it. A user without a training row is no
    client."""
    test_split_seed: SplitSeed = None
    """The seed that draws `test_fraction`, instead of the run's. A tuned study sets it, to keep one test set."""

    divide_by: Annotated[float, Gt(0)] | None = None
    """Divide the features by this number, e.g. 255 for pixels."""
    normalise: ChannelStatistics | Literal["channel", "client"] | None = None
    """How to standardize each feature. Give `{mean: [...], std: [...]}`, or write `channel` to compute both from the
    training set. `client` computes them from each client's own training rows. The default leaves
    the features unchanged."""
    scale_categories: bool = False
    """Let `channel` and `client` standardize one-hot columns too. A rare category then gets a very large value."""
    test_per_client: Annotated[float, Gt(0), Lt(1)] | None = None
    """The fraction of each client's examples that is held out as its local test set, for `evaluate.clients`."""

    test_path: InputPath | None = None
    """A separate file or folder with the test set. If it is given, `test_fraction` is not used. If it names the
    clients, each client is evaluated on its own rows."""
    missing: MissingValuePolicy = "error"
    """What to do with empty cells and `?`: stop with an error, drop the row, or impute the median or the most frequent
    category. With `window`, `impute` carries the last reading forward, and a filled value is never a target. Except
    under `drop`, an empty cell among several labels is an unknown target if `task.ignore_index` is set. With `window`,
    a gap before a recording's first reading gets the median of the client's training rows, or its most frequent
    category. A client without any reading gets that of all clients, with a warning. The rows of `test_path` are
    recordings of their own."""
    missing_values: Codes | Mapping[str, Codes] | None = None
    """Codes that mean a missing feature or label, by column or pattern as in `{kelvin: [0]}`, or for all columns as in
    `[-200, ERR]`. It is required if a number recurs far outside all others. `[]` says that there are no codes."""
    rename_labels: Mapping[str, LabelValue] | None = None
    """Replacements for label values, e.g. {">50K.": ">50K"}. Values with the same replacement become one class.
    By default, a label loses a final period if it also occurs without one. This key is required for `?`, `NA` and
    labels that differ only in case. `{}` keeps all labels as they are."""
    columns: tuple[str, ...] = ()
    """The names of all columns of a file without a header."""
    decimal: DecimalMark | None = None
    """The decimal mark of the file, `point` or `comma`. It is needed only if numbers such as 1,234 are ambiguous."""
    delimiter: Annotated[str, Len(1, 1)] | None = None
    """The character between cells, if it is not a comma, semicolon, tab or `|`. A space means any number of spaces."""
    quoting: bool | None = None
    """Whether quotation marks enclose cells, as in CSV. With `false`, they are ordinary characters, as in many
    tab-separated files. By default this is detected, with a warning if it is unclear."""
    encoding: Annotated[str, MinLen(1)] | None = None
    """The text encoding of the files, such as cp1252 or utf-16, if it is not UTF-8."""
    sheet: Annotated[str, MinLen(1)] | None = None
    """The name of the sheet to read from an Excel workbook. The default is the sheet that has the label column."""
    text: Annotated[str, MinLen(1)] | None = None
    """The column of text for the model's tokenizer. Without `label`, a language model is trained on all its tokens. A
    cell may hold a list of chat messages, of which the assistant's turns count in the loss. Texts are padded on the
    side that leaves the model's output unchanged, with a warning if neither does. BART's and T5's classifiers need
    equally many end tokens in all texts. If some texts contain `</s>`, fedsim therefore warns, and reads the special
    tokens inside all texts as ordinary characters."""
    text_pair: Annotated[str, MinLen(1)] | None = None
    """The column of the second text of a pair that is classified, such as the hypothesis to the premise in `text`."""
    prompt: Annotated[str, MinLen(1)] | None = None
    """The column of prompts for a language model. Prompt tokens do not count in the loss."""
    input: Annotated[str, MinLen(1)] | None = None
    """A column that continues the prompt after a blank line, such as Alpaca's `input`. Its cells may be empty."""
    response: Annotated[str, MinLen(1)] | None = None
    """The column of responses, which a language model learns to give to the prompts."""
    max_length: Annotated[int, Ge(2)] | None = None
    """The maximum number of tokens in a text, or in a prompt with its response. The default is the model's limit. A
    longer example loses the end of its response. If that would leave the response less than half of `max_length`, the
    start of the prompt is cut too."""

    time: Annotated[str, MinLen(1)] | Annotated[tuple[str, ...], MinLen(1)] | None = None
    """The column of dates or numbers by which each client's rows are sorted, or a list such as `[date, time]` or
    `[year, month, day, hour]`. They are no features by default."""
    time_format: Annotated[str, MinLen(1)] | None = None
    """The format of `time` in the codes of `strptime`, such as "%d/%m/%Y", if it is ambiguous or unusual. Spaces
    separate several columns. `number` reads plain numbers. The format may leave out the time of day. fedsim asks for
    this key if the day and the month can be swapped in all rows. If a less common reading fits too, as for `23-01-31`
    or `31012023`, it looks at the order of the rows, and asks unless that confirms the common one. It also asks if
    numbers rise and then jump back, as a day of the year does, or if a 12-hour clock lacks AM and PM. It stops if times
    of day pass midnight, or dates without a year pass New Year."""
    repeated_times: RepeatedTimes = "auto"
    """What to do with the rows of a recording that have the same time: stop with an error, keep the first or the last
    in the file, or average their numbers. `auto` keeps all rows, and their order in the file does not change the test
    set. `ordered` keeps them too, and takes that order for their order in time. Both are an error with `window`. `mean`
    keeps the first category or class. The key applies before `missing`, so `first` and `last` may keep a row with a
    gap, whereas `mean` skips missing readings."""
    recording: Annotated[str, MinLen(1)] | None = None
    """The column that tells a client's recordings apart, such as its machines. Each is split by time, and no window
    spans two. It is no feature by default."""
    short_clients: Literal["error", "drop"] = "error"
    """What to do with clients that have no training window: stop with an error, or leave them out and name them. The
    others are numbered without them, so a list with a value for each client, such as `participation.probabilities`,
    must omit them too. A tuning trial has fewer training rows, so it may leave out further clients. It then rejects
    such a list, unless you shorten the window or remove those clients from both the log and the list."""
    split_by: SplitBy = None
    """`time` takes the test set, `validation` and `test_per_client` from the end of each client's rows, which without
    the key `time` must be stored in order. It is the default with `time`, `recording` or `window`, and if the rows
    overlap, as lags do. If this key is unset, a column of dates or times of day serves as `time`. Otherwise the rows
    are drawn at `random`. Under `test_rows: pooled`, `time` takes the latest of all rows, and the key `time` alone does
    not choose it."""
    gap: Annotated[int, Ge(0)] | None = None
    """In a split by time, the number of rows that are left out before each held-out part. By default, it is the length
    of their overlap, or 0."""
    window: Annotated[int, Ge(1)] | None = None
    """The number of consecutive rows in an input, whose shape is then (window, features)."""
    stride: Annotated[int, Ge(1), Le(10**9)] = 1
    """The number of rows between the starts of two windows."""
    horizon: Annotated[int, Ge(0), Le(10**9)] = 1
    """A window's target is the label this many rows after its last row. 0 classifies the window by its last row. Above
    0, `features` may list the label."""
    max_step: Annotated[float, Gt(0)] | None = None
    """A longer step between two rows is a break, which no window spans. It is in seconds for dates, and otherwise in
    the unit of `time`. The default is 1.5 times each recording's median step."""
    scale_label: bool = False
    """Standardize a numeric label with the training rows, by client under `normalise: client`. The losses are then
    those of the scaled label, and the metrics stay in the label's unit."""
    scale_scores: bool | None = None
    """Under `scale_label`, also compute the metrics on the scaled label, so that errors are in standard deviations."""

    def __post_init__(self) -> None:
        # A scaled label states the unit of its scores, so that the hash and the saved scenario have it.
        if not self.scale_scores:
            object.__setattr__(self, "scale_scores", False if self.scale_label else None)

    @property
    def text_columns(self) -> dict[str, str]:
        """The names of the columns to tokenize, by their keys."""
        named = {key: getattr(self, key) for key in ("text", "prompt", "response", "text_pair", "input")}
        return {key: name for key, name in named.items() if name is not None}


@dataclass(frozen=True, kw_only=True)
class FrameTable(TableOptions):
    """A table whose training and test `files` are open frames. It has its own cache, which ends with them."""

    files: tuple[TableFile, ...] = field(default=(), repr=False, metadata={"internal": True})
    parsed: dict[str, ParsedTable] = field(default_factory=dict, repr=False, metadata={"internal": True})
