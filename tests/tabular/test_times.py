"""The parser of times, against Python's own dates."""

from datetime import UTC, datetime, timedelta

import numpy as np
import pyarrow as pa
import pytest

from fedsim.tabular import time_formats
from fedsim.tabular.times import TimeError, parse_times


def parse(cells, *args, **keys):
    return parse_times(pa.array(cells, pa.string()), *args, **keys)


def write(format, start="2023-01-01", count=365, hours=24):
    first = datetime.fromisoformat(start).replace(tzinfo=UTC)
    moments = [first + timedelta(hours=hours * row) for row in range(count)]
    return [moment.strftime(format) for moment in moments], [moment.timestamp() for moment in moments]


@pytest.mark.parametrize(
    ("cell", "iso"),
    [
        ("21.12.2018 10:20", "2018-12-21T10:20Z"),
        ("0014-11-18 15:40:26", "0014-11-18T15:40:26Z"),
        ("20 Jan 2024 21:52:51.903", "2024-01-20T21:52:51.903Z"),
        ("2024-01-31T14:05:00-03:30", "2024-01-31T17:35Z"),
        ("2024-01-31T14:05-03", "2024-01-31T17:05Z"),
        (" 2024/1/31 4:05:00,25 UTC ", "2024-01-31T04:05:00.25Z"),
        ("20240131T140500Z", "2024-01-31T14:05Z"),
        ("2024-01-31_14-05-09", "2024-01-31T14:05:09Z"),
        ("2024-02-29 24:00", "2024-03-01T00:00Z"),
        ("13/03/2004 18.00.00", "2004-03-13T18:00Z"),
        ("1/31/2024, 12:05\u202fAM", "2024-01-31T00:05Z"),
        ("September 3, 2024 1:05 pm", "2024-09-03T13:05Z"),
        ("Wed, 31 Jan 2024 14:05:00 GMT", "2024-01-31T14:05Z"),
        ("Wed Jan  3 14:05:00 2024", "2024-01-03T14:05Z"),
        ("31/Jan/2024:14:05:00 +0100", "2024-01-31T13:05Z"),
        ("14:05 31.01.2024", "2024-01-31T14:05Z"),
        ("Feb 29 14:05:00", "1904-02-29T14:05Z"),
    ],
)
def test_a_date_is_read_and_its_format_reads_it_again(cell, iso):
    times = parse([cell])
    assert times.are_dates
    assert times.warning is None
    assert times.values[0] == parse([cell], times.format).values[0] == datetime.fromisoformat(iso).timestamp()


@pytest.mark.parametrize("first", [0, 0.5, 100_000, 1_701_010_000, 1_700_000_000_000])
def test_numbers_stay_as_they_are(first):
    numbers = [first + row for row in range(50)]
    times = parse(map(str, numbers))
    assert (times.values.tolist(), times.are_dates, times.warning) == (numbers, False, None)


@pytest.mark.parametrize("type", [pa.string(), pa.large_string()])
def test_chunks_and_slices_do_not_matter(type, monkeypatch):
    monkeypatch.setattr(time_formats, "_CHUNK_ROWS", 100)
    cells, seconds = write("%d %B %Y %H:%M", hours=31)
    array = pa.array(cells, type)
    assert parse_times(pa.chunked_array([array[3:250], array[:0], array[250:]])).values.tolist() == seconds[3:]


@pytest.mark.parametrize("cell", ["7", "2024-01-31"])
def test_blank_cells_must_be_allowed(cell):
    cells = [cell, "", None, " NA"]
    assert np.isnan(parse(cells, allow_blank=True).values).tolist() == [False, True, True, True]
    assert np.isnan(parse(cells[1:], allow_blank=True).values).all()
    assert not len(parse([]).values)
    with pytest.raises(TimeError, match=r"row 2.*row 3.*row 4.*my.format"):
        parse(cells, key="my.format")


@pytest.mark.parametrize("bad", ["31/02/23", "13/01/23 25:00", "13/01/23 13:00 PM", "now", "17"])
def test_one_bad_date_is_named_and_changes_no_other(bad):
    cells, _ = write("%d/%m/%y")
    cells[40] = bad
    with pytest.raises(TimeError, match="row 41"):
        parse(cells)


@pytest.mark.parametrize("format", ["%y-%m-%d", "%d%m%Y", "%y.%m.%d"])
def test_a_reading_that_scrambles_the_rows_yields_with_a_warning(format):
    cells, seconds = write(format)
    times = parse(cells * 20, owners=np.repeat(range(20), len(cells)))
    assert times.values.tolist() == seconds * 20
    assert format in times.warning
    assert parse(cells, format).warning is None


def test_dates_that_were_sorted_as_text_keep_the_usual_reading():
    cells, seconds = write("%d-%m-%y")
    times = parse(sorted(cells))
    assert sorted(times.values) == seconds
    assert "time_format" in times.warning


def test_years_of_two_digits_stay_together():
    cells, seconds = write("%d-%b-%y", "1949-01-01", hours=24 * 61)
    assert parse(cells).values.tolist() == parse(cells, "%d-%b-%y").values.tolist() == seconds


def test_dates_without_a_year_must_not_pass_new_year():
    with pytest.raises(TimeError, match=r"New Year in row 32.*time_format"):
        parse(write("%d/%m", "2023-12-01", 60)[0], "%d/%m")


@pytest.mark.parametrize("format", ["%G-W%V-%u", "%Y %j", "%Y-%m-%d %H:00 %Z", "%Y年%m月%d日"])
def test_unusual_formats_can_be_given(format):
    cells, seconds = write(format)
    assert parse(cells, format).values.tolist() == seconds
