"""The renewal of a page's outputs, and what the check then notices."""

from dataclasses import replace

import pytest

from tests.docs.walkthroughs import Renewal, Walkthrough, renew

PAGE = "```yaml\nrounds: 9\n```\n\n<!-- lines: Result .. | files -->\n```text\nold\n```\n\nProse.\n"
SHORT = "round 1\nResult in 1.5 s\n  lead +0.002 of 0.500\n  undecided\n\nengine\nfiles runs/a-0123abcd\n"
WHOLE = SHORT.replace("+0.002", "+0.2\\1").replace("undecided", "better")


@pytest.fixture
def short(tmp_path):
    """The gate's check of a page that was just renewed."""
    walk = Walkthrough("page", tmp_path / "page.md", tmp_path / "page.json", is_whole=False, renewal=Renewal())
    walk.page.write_text(PAGE)
    walk.check([SHORT])
    assert (walk.page.read_text(), walk.record.exists()) == (PAGE, False)
    replace(walk, is_whole=True).check([WHOLE])
    return replace(walk, renewal=None)


def test_a_renewal_pastes_the_selected_lines_of_the_whole_output(short):
    pasted = "Result in 1.5 s\n  lead +0.2\\1 of 0.500\n  better\n...\nfiles runs/a-0123abcd"
    assert short.page.read_text() == PAGE.replace("old", pasted)
    replace(short, is_whole=True).check([WHOLE])
    with pytest.raises(AssertionError, match="better"):
        replace(short, is_whole=True).check([SHORT])


@pytest.mark.parametrize(
    ("old", "new"), [("1.5 s", "20 ms"), ("+0.002", "+0.001"), ("0.500", "0.505"), ("0123", "ffff"), ("engine", "x")]
)
def test_times_rounding_hashes_and_hidden_lines_may_differ(short, old, new):
    short.check([SHORT.replace(old, new)])


@pytest.mark.parametrize(
    ("old", "new"),
    [("undecided", "worse"), ("  undecided\n", ""), ("\n\n", "\n  a note\n\n"), ("0.500", "0.520"), ("files", "in")],
    ids=["verdict", "lost line", "new line", "number", "selection"],
)
def test_a_changed_output_fails(short, old, new):
    with pytest.raises(AssertionError):
        short.check([SHORT.replace(old, new)])


@pytest.mark.parametrize(("old", "new"), [("rounds: 9", "rounds: 8"), ("better", "worse")])
def test_an_example_or_output_that_was_edited_by_hand_fails_but_prose_does_not(short, old, new):
    short.page.write_text(short.page.read_text().replace("Prose", "Text"))
    short.check([SHORT])
    short.page.write_text(short.page.read_text().replace(old, new))
    with pytest.raises(AssertionError, match="--outputs page"):
        short.check([SHORT])


def test_an_unknown_page_is_refused():
    assert renew(["quickstart", "nowhere"]) == 2
