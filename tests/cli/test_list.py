from __future__ import annotations

import pytest

from fedsim import data, models, optimizers, participation, strategies
from fedsim.cli import main
from fedsim.data import partitions
from fedsim.optimizers import server
from fedsim.strategies import corrections
from fedsim.task import losses, metrics


def listed(capsys: pytest.CaptureFixture[str], *arguments: str) -> list[str]:
    assert main(["list", *arguments]) == 0
    return capsys.readouterr().out.splitlines()


@pytest.mark.parametrize(
    ("word", "members"),
    [
        ("strategies", strategies.get_catalog()),
        ("corrections", corrections.get_catalog()),
        ("datasets", data.get_catalog()),
        ("models", models.get_catalog()),
        ("losses", losses.get_catalog()),
        ("metrics", metrics.get_catalog()),
        ("optimizers", optimizers.get_catalog()),
        ("server-optimizers", server.get_catalog()),
        ("processes", participation.get_catalog()),
        ("partitions", partitions.get_catalog()),
        ("laws", participation.get_probability_distributions()),
    ],
)
def test_each_component_has_one_aligned_line_with_a_description(
    word: str, members: dict[str, type], capsys: pytest.CaptureFixture[str]
) -> None:
    title, *lines = listed(capsys, word)
    assert title.startswith(word)
    assert [line.split()[0] for line in lines] == list(members)
    column = max(map(len, members)) + 4
    assert all(line[column - 2 : column] == "  " and line[column] != " " for line in lines)


def test_all_categories_are_listed_by_default(capsys: pytest.CaptureFixture[str]) -> None:
    lines = listed(capsys)
    titles = [line.split()[0] for line in lines if line and not line.startswith(" ")]
    assert titles == [
        "strategies", "corrections", "preaggregations", "attacks", "personalization",
        "datasets", "partitions", "models", "losses", "metrics", "optimizers",
        "server-optimizers", "client-work", "codecs", "processes", "sinks", "laws",
    ]  # fmt: skip


def test_on_a_terminal_of_80_columns_no_line_is_longer(capsys, monkeypatch) -> None:
    piped = listed(capsys)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    lines = listed(capsys)
    assert max(map(len, lines)) <= 80 < max(map(len, piped))
    assert " ".join(lines).split() == " ".join(piped).split()


def test_unknown_category_is_rejected_with_the_choices(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "strategy"]) == 2
    err = capsys.readouterr().err
    assert "datasets" in err
    assert "did you mean 'strategies'?" in err
