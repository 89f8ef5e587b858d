"""`fedsim check` prints its results within the width of the terminal."""

import pytest

from fedsim.cli import main
from fedsim.study.inspection.plugin_checks.conformance import ConformanceCheckOutcome, ConformanceReport


@pytest.mark.parametrize("width", [60, 80])
def test_output_fits_the_terminal_and_is_complete(monkeypatch, capsys, width):
    rows = (
        ConformanceCheckOutcome("linear", "tested " * 30, "fails", "seen " * 50),
        ConformanceCheckOutcome("exact", "", "does not apply", ""),
    )
    monkeypatch.setattr(
        "fedsim.study.inspection.plugin_checks.conformance.check", lambda name: ConformanceReport(name, "rule", rows)
    )
    monkeypatch.setenv("COLUMNS", str(width))
    assert main(["check", "fedavg"]) == 1
    output = capsys.readouterr().out
    assert max(map(len, output.splitlines())) <= width
    assert (output.count("tested"), output.count("seen")) == (30, 50)
