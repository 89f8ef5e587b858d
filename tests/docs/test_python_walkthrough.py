"""Run the walk-through for Python in a real notebook kernel."""

import pytest

from tests.docs.pasted_output import find_wrong_lines
from tests.docs.test_pages import DOCS, read_code_blocks

PAGE = DOCS / "start/compare-from-python.md"


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("is_whole", [False, pytest.param(True, marks=pytest.mark.full)], ids=["short", "whole"])
# nbclient leaves its sockets to the garbage collector.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::DeprecationWarning")
def test_a_notebook_shows_progress_the_answer_and_the_figures(is_whole, tmp_path):
    from nbclient import NotebookClient
    from nbformat.v4 import new_code_cell, new_notebook

    blocks = read_code_blocks(PAGE, "python")
    if not is_whole:
        short = 'seeds=5, tune={"budget": 2}, rounds=6, parallel=1'
        blocks = [block.replace('seeds=5, tune={"budget": 12}', short) for block in blocks]
    notebook = new_notebook(cells=[*map(new_code_cell, blocks)])
    NotebookClient(notebook, timeout=900, resources={"metadata": {"path": str(tmp_path)}}).execute()
    _, _, study, tuning, trials, paper = (cell.outputs for cell in notebook.cells)
    (progress,) = (output.data["text/plain"] for output in study if output.output_type == "display_data")
    assert all(text in progress for text in ("Tuning: ", "Waited", "client.lr=", "Final runs: 10 of 10"))
    printed = "".join(output.text for output in study if output.get("name") == "stdout")
    (shown,) = read_code_blocks(PAGE, "text")
    assert printed.startswith(shown.partition("(")[0])
    if is_whole:
        assert [*find_wrong_lines(shown, printed, compares_numbers=True)] == []
    assert "Waited" in tuning[0].data["text/html"]
    assert len(tuning[0].data["text/plain"]) < 1000
    assert "image/png" in trials[-1].data
    assert "image/png" in paper[-1].data
    assert "Waited" in (tmp_path / "main.tex").read_text()
    assert "confidence interval" in (tmp_path / "curves.caption.txt").read_text()
