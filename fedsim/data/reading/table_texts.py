"""Data tables whose inputs are text. The model's tokenizer encodes the texts when the run starts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from fedsim.core import Examples
from fedsim.data.partitioned import Partitioned
from fedsim.data.reading.table_columns import FeatureColumn, Ints
from fedsim.data.reading.table_encoding import ColumnEncoding, EncodedTable


@dataclass(frozen=True)
class UntokenizedTextData(EncodedTable):
    """A table of text examples that is partitioned among the clients but not yet tokenized.

    Until it is tokenized, each example has its row number as a placeholder for its features.

    Attributes
    ----------
    texts : the text in each row of each column, by the column's key, such as `prompt`. An empty cell is an empty text.
    max_length : the maximum number of tokens per example (`data.max_length`).
    """

    texts: Mapping[str, Sequence[str]] = field(default_factory=dict)
    max_length: int | None = None

    def replace_texts_with_tokens(self, x: Ints, y: Ints | None) -> EncodedTable:
        """Return a copy of this text dataset in which the given token ids replace the texts.

        `x` holds the token ids of all training and test rows. `y` optionally holds new targets for these rows.
        """
        assert self.test is not None, "a table always has a test set"
        rows = self.x[:, 0].astype(np.int64)
        test_rows = self.test.x[:, 0].astype(np.int64)
        train = Examples(x[rows], self.y if y is None else y[rows])
        test = Examples(x[test_rows], self.test.y if y is None else y[test_rows])
        for array in (train.x, train.y, test.x, test.y):
            array.setflags(write=False)
        attributes = {name: value for name, value in vars(self).items() if name not in ("texts", "max_length")}
        return replace(EncodedTable(**attributes), x=train.x, y=train.y, test=test)


def attach_text_columns(
    numbered: Partitioned,
    columns: Mapping[str, FeatureColumn],
    label: str,
    client_ids: tuple[str, ...] | None,
    limit: int | None,
) -> UntokenizedTextData:
    """Attach a table's raw text columns to its partitioned dataset, so that the texts can be tokenized later.

    Until then, each example's features are only a placeholder: its row number in the table.
    """
    texts = {
        key: ["" if np.isnan(index) else (column.categories or ())[int(index)] for index in column.values]
        for key, column in columns.items()
    }
    encodings = tuple(ColumnEncoding(column.name, None, None) for column in columns.values())
    return UntokenizedTextData(
        **vars(numbered), label=label, encodings=encodings, client_ids=client_ids, texts=texts, max_length=limit
    )
