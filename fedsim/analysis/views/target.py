"""The table and the scatter plot of what it costs to reach a target."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from math import isfinite

from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.run_set import UNRELIABLE, note_training_examples
from fedsim.analysis.results.target import OWN_LEVEL
from fedsim.analysis.results.target_costs import CostRow, TargetCosts
from fedsim.analysis.results.x_axis import TIME_AXIS
from fedsim.analysis.views.chart import AxisOptions, Line, Plot, label_positions
from fedsim.analysis.views.table import Table
from fedsim.core.wording import count_noun
from fedsim.metrics.time_units import TimeUnit, choose_time_unit
from fedsim.metrics.validity import NOT_MEASURED

NOT_REACHED = "not reached"
_KEY = re.compile(r"(?:^|(?<=, ))[\w.]+(?==)")


def build_target_table(costs: TargetCosts) -> Table:
    """Return a row for each setting and method, the soonest first."""
    rows = costs.ranked
    names = _shorten_settings(costs)
    columns = {}
    if any(names):
        columns["setting"] = [names[row.setting] for row in rows]
    columns["method"] = [row.method.title for row in rows]
    stub = len(columns)
    if costs.target.is_within:
        declaration = costs.runs.catalog.define(costs.target.metric)
        columns["final"] = [choose_digits(row.final, declaration).format(row.final) for row in rows]
    columns["reached"] = [f"{row.num_reached}/{len(row.measured)}" if row.measured else "–" for row in rows]
    columns["rounds"] = [_format_rounds(row) for row in rows]
    if any(isfinite(row.median.virtual_s) for row in rows):
        columns[_name_time(costs)] = [_format_time(costs, row) for row in rows]
    columns["MB"] = [_format_amount(row.median.bytes / 1e6) for row in rows]
    if any(isfinite(row.median.bytes_up_busiest_device) for row in rows):
        unit, size = _choose_upload_unit(rows)
        columns[f"median {unit}"] = [_format_amount(row.median.bytes_up_median_device / size) for row in rows]
        columns[f"busiest {unit}"] = [_format_amount(row.median.bytes_up_busiest_device / size) for row in rows]
    columns[""] = ["*" if costs.is_unbeaten(row) else "" for row in rows]
    table = Table.from_columns(f"{_name_target(costs)} (median over seeds)", columns, _list_notes(costs))
    return replace(table, stub=stub)


def plot_target_costs(costs: TargetCosts) -> Plot | None:
    """Return time against bytes, or None if no row has both. A line joins the unbeaten rows."""
    rows = [row for row in costs.ranked if isfinite(row.median.bytes)]
    if not rows:
        return None
    names = _shorten_settings(costs)
    front = [*filter(costs.is_unbeaten, rows)]
    lines = []
    if len(front) > 1 and not costs.target.is_within:
        lines.append(Line(*_locate(costs, front), "unbeaten", style=None))
    for name, style in {row.method.name: row.method.style for row in rows}.items():
        own = [row for row in rows if row.method.name == name]
        texts = [re.sub(f"{_KEY.pattern}=", "", names[row.setting]) for row in own]
        lines.append(Line(*_locate(costs, own), name, style, marker="o", texts=texts))
    title = _name_target(costs)
    if keys := _KEY.findall(names[rows[0].setting]):
        title += f", by {', '.join(keys)}"
    megabytes, times = _locate(costs, rows)
    y = _fit_axis(_name_time(costs) if costs.has_clock else "rounds", times)
    return Plot(title, _fit_axis("MB sent", megabytes), y, lines)


def _fit_axis(label: str, values: list[float]) -> AxisOptions:
    if max(values) > 10 * min(values) > 0:
        return AxisOptions(label, is_log=True)
    # From zero, so that nearly equal costs look equal.
    return AxisOptions(label, (0, 1.15 * max(values) or 1), is_log=False)


def plot_costs_and_uploads(costs: TargetCosts) -> list[Plot]:
    """Return time against bytes, and then what the median and the busiest device upload, as far as they are known."""
    plots = [*filter(None, [plot_target_costs(costs)])]
    rows = [row for row in reversed(costs.ranked) if isfinite(row.median.bytes_up_busiest_device)]
    if not rows:
        return plots
    names = _shorten_settings(costs)
    unit, size = _choose_upload_unit(rows)
    places = range(len(rows))
    median = [row.median.bytes_up_median_device / size for row in rows]
    busiest = [row.median.bytes_up_busiest_device / size for row in rows]
    marks = [Line(median, places, "median device", None, "o"), Line(busiest, places, "busiest device", None, "D")]
    x = AxisOptions(f"{unit} uploaded", (0, 1.05 * max(busiest) or 1))
    y = label_positions("", [", ".join(filter(None, (row.method.name, names[row.setting]))) for row in rows])
    return [*plots, Plot("Upload per device", x, y, marks)]


def _choose_upload_unit(rows: list[CostRow]) -> tuple[str, float]:
    most = max(filter(isfinite, (row.median.bytes_up_busiest_device for row in rows)))
    if most < 1e6:
        return "kB", 1e3
    return ("MB", 1e6) if most < 1e9 else ("GB", 1e9)


def _choose_time_unit(costs: TargetCosts) -> TimeUnit:
    return choose_time_unit(row.median.virtual_s for row in costs.rows)


def _locate(costs: TargetCosts, rows: list[CostRow]) -> tuple[list[float], list[float]]:
    length = _choose_time_unit(costs).seconds if costs.has_clock else 1
    return [row.median.bytes / 1e6 for row in rows], [costs.get_time(row) / length for row in rows]


def _name_target(costs: TargetCosts) -> str:
    metric = costs.target.metric
    title = costs.runs.get_title(metric) + note_training_examples(metric, costs.runs.runs)
    return f"Cost of reaching {costs.target.describe(title, '≥' if costs.is_upward else '≤')}"


def _name_time(costs: TargetCosts) -> str:
    unit = _choose_time_unit(costs)
    name = "simulated s" if unit.seconds == 1 else f"simulated {unit.name}"
    return name + (UNRELIABLE if costs.runs.find_doubts(TIME_AXIS) else "")


def shorten_keys(keys: Iterable[str]) -> dict[str, str]:
    """Cut each dotted key to its last part, unless two keys share that."""
    ends = {key: key.rpartition(".")[2] for key in keys}
    uses = Counter(ends.values())
    return {key: end if uses[end] == 1 else key for key, end in ends.items()}


def _shorten_settings(costs: TargetCosts) -> dict[str, str]:
    short = shorten_keys(key for setting in costs.settings for key in _KEY.findall(setting))
    return {setting: _KEY.sub(lambda key: short[key[0]], setting) for setting in costs.settings}


def _format_rounds(row: CostRow) -> str:
    if not row.measured:
        return NOT_MEASURED
    return f"{row.median.rounds:,.10g}" if row.median.is_reached else NOT_REACHED


def _format_time(costs: TargetCosts, row: CostRow) -> str:
    text = _format_amount(row.median.virtual_s / _choose_time_unit(costs).seconds)
    is_reliable = costs.runs.find_doubts(TIME_AXIS).keys().isdisjoint(row.run_ids)
    return text if is_reliable else f"? {text}"


def _format_amount(value: float) -> str:
    if not isfinite(value):
        return "–"
    return f"{value:,.0f}" if value >= 99.95 else f"{value:#.3g}"


def _list_notes(costs: TargetCosts) -> Iterator[str]:
    if any(map(costs.is_unbeaten, costs.rows)):
        time = "time" if costs.has_clock else "rounds"
        criteria = f"{time}, MB and the final score" if costs.target.is_within else f"both {time} and MB"
        yield f"*: no other row beats it in {criteria}."
    if any(isfinite(row.median.bytes_up_busiest_device) for row in costs.rows):
        yield "MB: all traffic. Median, busiest: the upload of one device."
    if costs.target.is_within:
        yield OWN_LEVEL
    if any(row.num_reached < len(row.measured) for row in costs.rows):
        yield "A seed that misses the target counts as infinite."
    if unmeasured := sum(len(row.unmeasured_seeds) for row in costs.rows):
        yield f"Left out, because the metric was not measured: {count_noun(unmeasured, 'run')}."
    runs = costs.runs.runs
    if unfinished := sum(not run.succeeded for run in runs):
        yield f"Failed, diverged or unfinished: {count_noun(unfinished, 'run')}, counted up to their last evaluation."
    steps = (run.get_value("evaluate.every") or "" for run in runs)
    if (every := max((int(step) for step in steps if step.isdecimal()), default=1)) > 1:
        yield f"The model is evaluated every {every} rounds, so it may have reached the target earlier."
    if doubts := costs.runs.find_doubts(TIME_AXIS):
        reason = next(iter(doubts.values()))
        yield f"?: the time is unreliable in {len(doubts)} of {len(runs)} runs; in the first, {reason}."
