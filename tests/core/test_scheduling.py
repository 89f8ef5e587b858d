"""The gate orders its tests by the times that it has recorded."""

from pathlib import Path
from types import SimpleNamespace

from tests.costs import read_durations, write_durations
from tests.scheduling import sort_by_duration


def test_groups_start_in_the_order_of_their_recorded_times(tmp_path):
    wall_s = {"a::new": None, "b::one[1]": 2, "b::one[2]": 4, "b::quick": 0.1, "c::two": 5, "d::three": 7}
    costs, table = tmp_path / "costs.tsv", tmp_path / "durations.tsv"
    costs.write_text("".join(f"1.00\t{seconds}\t{test}\n" for test, seconds in wall_s.items() if seconds))
    write_durations(costs, table)
    assert read_durations(table) == {"b::one": 3, "c::two": 5, "d::three": 7}

    items = [SimpleNamespace(nodeid=test) for test in wall_s]
    sort_by_duration(items, {test: test[0] for test in wall_s}, read_durations(table))
    assert [item.nodeid for item in items] == ["d::three", "b::one[1]", "b::one[2]", "b::quick", "c::two", "a::new"]


def test_most_recorded_times_belong_to_files_that_exist():
    """After a large move, record the times again; CONTRIBUTING.md says how."""
    files = [Path(__file__).parents[2] / function.partition("::")[0] for function in read_durations()]
    assert sum(file.exists() for file in files) > 0.9 * len(files)
