"""The columns `text`, `prompt` and `response` of a table reach the tokenizer as they were written."""

import json

import pandas as pd
import pytest

from fedsim.core import ScenarioError
from fedsim.data.partitions.dirichlet import Dirichlet
from fedsim.data.table import Table

TEXTS = [
    "# A title",
    "```py\nx = 1\n```",
    'She said "no, thanks"',
    "1,234",
    "NA",
    "?",
    " naïve\t東京 ",
    "### Task: add",
]


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
def test_prompts_and_responses_are_kept_exactly(tmp_path, suffix):
    frame, path = pd.DataFrame({"q": TEXTS, "a": TEXTS[::-1], "site": [1, 2] * 4}), tmp_path / f"rows.{suffix}"
    if suffix == "jsonl":
        frame.to_json(path, orient="records", lines=True)
    else:
        frame.to_csv(path, index=False, quoting=1) if suffix == "csv" else frame.to_parquet(path)
    data = Table(path=str(path), test_path=str(path), prompt="q", response="a", client="site").load(0)
    assert data.texts == {"prompt": TEXTS * 2, "response": TEXTS[::-1] * 2}
    assert data.x[data.order, 0].tolist() == [0, 2, 4, 6, 1, 3, 5, 7]
    assert data.test.x[:, 0].tolist() == list(range(8, 16))


def write_texts(path, texts):
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return str(path)


def test_a_single_column_keeps_texts_that_look_like_comments(tmp_path):
    data = Table(path=write_texts(tmp_path / "a.jsonl", TEXTS), text="text", clients=2).load(0)
    assert data.texts == {"text": TEXTS}


def test_an_empty_text_is_a_missing_value(tmp_path):
    path = tmp_path / "a.csv"
    path.write_text("text,label\n" + "good,1\nbad,0\n" * 5 + ",1\n")
    with pytest.raises(ScenarioError, match=r"data\.text: .*line 12"):
        Table(path=str(path), text="text", label="label", clients=2).load(0)
    data = Table(path=str(path), text="text", label="label", clients=2, missing="drop").load(0)
    assert data.texts == {"text": ["good", "bad"] * 5}


def test_a_partition_by_label_needs_a_label(tmp_path):
    table = Table(path=write_texts(tmp_path / "a.jsonl", TEXTS), text="text", clients=2, partition=Dirichlet(alpha=1))
    with pytest.raises(ScenarioError, match=r"data\.partition\.kind"):
        table.load(0)
