"""rounds.csv has one row per round in order, is flushed after each round, and is truncated on resume."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol

import pytest

from fedsim.core import DiskError
from fedsim.metrics.catalog import get_process_catalog
from fedsim.run_folder.formats.rounds import RoundsCsvWriter

COLUMNS = get_process_catalog().list_columns(["cohort_size", "train_loss", "test_loss"])


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "rounds.csv"


def rows(path: Path) -> list[str]:
    return path.read_text().splitlines()


class Opening(Protocol):
    def __call__(self, rounds: int = 0, columns: tuple[str, ...] = COLUMNS) -> RoundsCsvWriter: ...


@pytest.fixture
def opened(path: Path) -> Iterator[Opening]:
    """A function that opens the file and adds some rounds. The file is closed after the test."""
    with ExitStack() as stack:

        def opening(rounds: int = 0, columns: tuple[str, ...] = COLUMNS) -> RoundsCsvWriter:
            return fill(stack.enter_context(RoundsCsvWriter(path, columns)), rounds)

        yield opening


def fill(file: RoundsCsvWriter, rounds: int) -> RoundsCsvWriter:
    for r in range(1, rounds + 1):
        file.add(r, {"cohort_size": r, "train_loss": 1 / r})
    return file


def test_header_is_written_before_round_1(opened: Opening, path: Path) -> None:
    opened()
    assert rows(path) == ["round,cohort_size,train_loss,test_loss"]


def test_a_row_can_be_read_as_soon_as_its_round_is_over(opened: Opening, path: Path) -> None:
    file = opened(1)
    assert rows(path)[1:] == ["1,1,1.0,"]
    file.add(2, {"cohort_size": 7.0, "train_loss": 0.1 + 0.2, "test_loss": 1e-7, "params_norm": 3.0})
    assert rows(path)[2:] == ["2,7,0.30000000000000004,1e-07"]


def test_a_round_waits_for_its_evaluation_and_later_ones_wait_behind_it(opened: Opening, path: Path) -> None:
    file = opened()
    file.add(1, {"train_loss": 1.0}, awaits_evaluation=True)
    file.add(2, {"train_loss": 2.0})
    assert (rows(path)[1:], file.last_written_round) == ([], 0)
    file.add_evaluation(1, {"test_loss": 9.0})
    assert (rows(path)[1:], file.last_written_round) == (["1,,1.0,9.0", "2,,2.0,"], 2)


def test_the_evaluation_of_the_initial_model_has_no_row(opened: Opening, path: Path) -> None:
    file = opened(1)
    file.add_evaluation(0, {"test_loss": 9.0})
    assert len(rows(path)) == 2


def test_close_writes_pending_rows(opened: Opening, path: Path) -> None:
    file = opened()
    file.add(1, {"train_loss": 1.0}, awaits_evaluation=True)
    file.close()
    file.close()
    assert rows(path)[1:] == ["1,,1.0,"]


def test_round_out_of_order_is_rejected(opened: Opening, path: Path) -> None:
    file = opened(1)
    with pytest.raises(AssertionError, match=r"round 3\b"):
        file.add(3, {})


def test_unexpected_evaluation_is_rejected(opened: Opening, path: Path) -> None:
    file = opened(1)
    with pytest.raises(AssertionError, match=r"round 1\b"):
        file.add_evaluation(1, {"test_loss": 1.0})


def test_truncate_keeps_rounds_up_to_the_checkpoint(opened: Opening, path: Path) -> None:
    opened(4).close()
    file = opened()
    assert file.last_written_round == 4
    file.remove_rounds_after(2)
    assert (file.last_written_round, len(rows(path))) == (2, 3)
    file.add(3, {"train_loss": 0.5})
    assert rows(path)[1:] == ["1,1,1.0,", "2,2,0.5,", "3,,0.5,"]


def test_truncate_drops_pending_rows(opened: Opening, path: Path) -> None:
    file = opened(2)
    file.add(3, {"train_loss": 1.0}, awaits_evaluation=True)
    file.remove_rounds_after(2)
    file.add(3, {"train_loss": 4.0})
    assert rows(path)[3:] == ["3,,4.0,"]


def test_a_resumed_run_has_the_same_bytes_as_an_undisturbed_one(opened: Opening, path: Path, tmp_path: Path) -> None:
    opened(3).close()
    file = opened()
    file.remove_rounds_after(1)
    for r in (2, 3):
        file.add(r, {"cohort_size": r, "train_loss": 1 / r})
    with RoundsCsvWriter(tmp_path / "undisturbed.csv", COLUMNS) as undisturbed:
        fill(undisturbed, 3)
    assert path.read_bytes() == (tmp_path / "undisturbed.csv").read_bytes()


@pytest.mark.parametrize("tail", ["3,3", "3,3,0.3", "3,3,0.3,\x00", "9,3,0.3,\n", "3,3,0.3\n", "garbage\n"])
def test_incomplete_or_invalid_last_row_is_dropped(opened: Opening, path: Path, tail: str) -> None:
    opened(2).close()
    with path.open("a") as file:
        file.write(tail)
    assert opened().last_written_round == 2
    assert rows(path)[1:] == ["1,1,1.0,", "2,2,0.5,"]


def test_new_columns_after_resume_are_empty_in_old_rows(opened: Opening, path: Path) -> None:
    opened(1).close()
    opened(columns=(*COLUMNS, "distance"))
    assert rows(path) == ["round,cohort_size,train_loss,test_loss,distance", "1,1,1.0,,"]


@pytest.mark.needs("linux")
def test_full_disk_raises_disk_error() -> None:
    file = RoundsCsvWriter.__new__(RoundsCsvWriter)
    file._path, file._columns, file._waiting, file.last_written_round = Path("/dev/full"), COLUMNS, {}, 0
    file._size = 0
    file._counts = set()
    file._file = open("/dev/full", "ab", buffering=0)  # noqa: SIM115
    with pytest.raises(DiskError, match=r"/dev/full: .*No space left on device.*\d+ bytes"):
        file.add(1, {})
    file._file.close()


def test_folder_at_the_file_path_raises_disk_error(opened: Opening, path: Path) -> None:
    path.mkdir()
    with pytest.raises(DiskError, match="Is a directory"):
        opened()
