"""Console output: one progress line on a terminal, and a limited number of plain lines in a file."""

import io
import re
from dataclasses import replace

import pytest
from rich.cells import cell_len
from rich.console import Console

import fedsim
from fedsim.metrics import Evaluated, Event, Notice, RolledBack, RoundDone, RunEnded
from fedsim.metrics.sinks.console import MAX_CLIENT_NOTICES, ConsoleSink
from tests.metrics.conftest import started

START = started(name="toy-digits", rounds=100, folder="runs/toy-digits-1", store="runs/fedsim.db", wall_time=0.0)


def done(round: int, at: float) -> RoundDone:
    return RoundDone(run="a", round=round, values={"cohort_size": 7.0, "train_loss": 1 / round}, wall_time=at)


def evaluated(round: int, at: float) -> Evaluated:
    values = {"test_loss": 0.5, "test_accuracy": 0.875}
    return Evaluated(run="a", round=round, values=values, wall_time=at)


def ended(status: str = "completed") -> RunEnded:
    summary = {
        "rounds": 100,
        "final": {"round": 100, "test_accuracy": 0.875},
        "timing": {"round_s_median": 0.0123, "client_updates_per_s": 71000.0},
    }
    return RunEnded(run="a", status=status, summary=summary, wall_time=75.0)


def render(events: list[Event], *, width: int = 100, terminal: bool = False, batch: int = 1, **options: object) -> str:
    file = io.StringIO()
    sink = ConsoleSink(Console(file=file, width=width, force_terminal=terminal, **options))  # type: ignore[arg-type]
    for k in range(0, len(events), batch):
        sink.write(events[k : k + batch])
    sink.close()
    return file.getvalue()


def states(text: str) -> list[str]:
    """Return every state of the moving line, without control codes."""
    return [re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", part) for part in re.split(r"\r|\n", text)]


def rounds(text: str) -> list[int]:
    """Return the round of every plain line."""
    return [int(found[1]) for line in text.splitlines() if (found := re.match(r"round +(\d+)/100\b", line))]


def test_redirected_output_has_at_most_one_line_per_second() -> None:
    assert rounds(render([START, *(done(r, r / 128) for r in range(1, 101))])) == [1]
    assert rounds(render([START, *(done(r, r / 16) for r in range(1, 101))])) == [1, 17, 33, 49, 65, 81, 97]


def test_redirected_output_has_a_line_for_every_evaluation() -> None:
    events: list[Event] = [START, *(done(r, r / 128) for r in range(1, 101))]
    events[12:12] = [evaluated(10, 0.1)]  # while round 11 was trained
    text = render([*events, evaluated(100, 0.9)])
    assert rounds(text) == [1, 10, 100]
    assert re.search(r"10/100 +cohort 7 +train loss 0\.1 +test loss 0\.5 +test accuracy 0\.8750", text)


def test_redirected_output_has_one_line_for_a_slow_evaluated_round() -> None:
    events = [START, done(9, 2), done(10, 4), evaluated(10, 5), done(100, 7), evaluated(100, 8)]
    file = io.StringIO()
    sink = ConsoleSink(Console(file=file))
    sink.evaluate_every = 10
    for event in events:
        sink.write([event])
    assert rounds(file.getvalue()) == rounds(render(events, batch=len(events))) == [9, 10, 100]


def test_redirected_output_has_no_control_codes_or_wrapping() -> None:
    text = render([START, done(1, 0.1), evaluated(1, 0.2), done(2, 1.5), ended()], width=20)
    assert "\x1b" not in text
    assert "\r" not in text
    assert text.splitlines()[0] == "toy-digits: fedavg, 3 clients, 100 rounds, seed 1"


def test_rate_and_remaining_time_are_reported() -> None:
    text = render([START, *(done(r, r / 2) for r in range(1, 11))])
    assert "2 rounds/s  ETA 45.5 s" in text


@pytest.mark.parametrize("width", [1, 10, 24, 40, 80, 200])
def test_progress_line_fits_the_terminal_width(width: int) -> None:
    events: list[Event] = [*(done(r, r / 2) for r in range(1, 20)), evaluated(19, 10.0)]
    text = render(events, width=width, terminal=True)
    assert max(map(cell_len, states(text))) <= max(width - 1, 0)
    assert "\n" not in text


def test_narrow_terminal_shows_round_and_accuracy() -> None:
    text = render([done(1, 0.5), done(2, 1.0), evaluated(2, 1.0)], width=32, terminal=True)
    assert states(text)[-2] == "round 2/2  test accuracy 0.8750"


def test_progress_line_is_updated_in_place_and_erased() -> None:
    text = render([START, done(1, 0.1), done(2, 0.2)], terminal=True)
    assert text.count("\r\x1b[2K") == 2
    assert text.endswith("\r\x1b[2K")


def test_batch_of_events_updates_the_progress_line_once() -> None:
    text = render([done(r, r / 10) for r in range(1, 101)], terminal=True, batch=100)
    assert text.count("round ") == 1


def test_no_color_is_respected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    notice = Notice(run="a", round=1, kind="host-lost", text="gone", host="host-1")
    text = render([START, notice, ended()], terminal=True)
    assert not re.search(r"\x1b\[[0-9;]*3[0-7]m", text)
    assert "host-1 host-lost: gone" in text


def test_a_dumb_terminal_gets_plain_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    assert "\r" not in render([START, done(1, 0.1)], terminal=True)


def test_final_output_has_results_and_paths() -> None:
    lines = render([START, ended()], width=40).splitlines()[1:]
    assert lines == [
        "completed after 100 rounds in 1:15",
        "  test accuracy              0.875",
        "  round time, median         12.3 ms",
        "  client updates per second  71,000",
        "  run                        a  toy-digits",
        "  files                      runs/toy-digits-1",
        "  store                      runs/fedsim.db",
    ]


def test_final_output_identifies_the_run_in_one_line() -> None:
    start = started("0123456789abcdef", name="a very long name " * 9, scenario_hash="89abcdef" * 8)
    (line,) = [line for line in render([start, ended()]).splitlines() if line.startswith("  run ")]
    assert line.split()[1:4] == ["0123456789abcdef", "89abcdef", "a"]
    assert len(line) == 80


def test_failure_before_the_first_round_is_printed() -> None:
    text = render([started(), RunEnded(run="a", status="failed", summary={"final": {}})])
    assert "failed after ? rounds" in text


def test_run_names_are_not_parsed_as_markup() -> None:
    assert "[red]x[/red] [/]" in render([started(name="[red]x[/red] [/]")])


def test_only_the_first_client_notices_are_printed() -> None:
    crashes = [Notice(run="a", round=r, kind="crash", text="Traceback\nBoom", client=r) for r in range(20)]
    lines = render([START, *crashes, ended()]).splitlines()
    assert lines[1] == "round 0: client 0 crash: Boom"
    assert sum("crash: Boom" in line for line in lines) == MAX_CLIENT_NOTICES
    assert sum("further notices" in line for line in lines) == 1
    assert "  notices about clients      20" in lines


def test_rollback_resets_the_speed_estimate() -> None:
    text = render([START, done(1, 0.0), done(50, 10.0), RolledBack(run="a", round=10), done(11, 20.0), done(12, 21.0)])
    assert text.splitlines()[-1].endswith("1 rounds/s  ETA 1:28")


def test_interrupted_run_prints_no_result() -> None:
    assert render([START, ended("interrupted")]).splitlines()[1:] == []


def test_final_output_says_in_words_how_clients_trained(tmp_path):
    scenario = {"name": "words", "rounds": 1, "data": {"dataset": "digits", "clients": 4}, "model": {"name": "linear"}}
    summary = fedsim.run(scenario, out=tmp_path / "run", client__lane=2, client__kernel="torch").summary
    text = render([replace(START, rounds=1), replace(ended(), summary=summary)])
    assert re.search(r"training +batched matrix products on cpu, for up to 2 clients", text)
    assert re.search(r"kernel +dense .*client.lane", text)
