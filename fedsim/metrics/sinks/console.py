"""Terminal output of a run: a header, a progress line, and the final results."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.core.wording import pluralize
from fedsim.metrics.catalog import MetricCatalog, read_catalog
from fedsim.metrics.class_scores import list_never_predicted, name_classes
from fedsim.metrics.declarations import is_shown, select_metrics
from fedsim.metrics.doubts import NOTICE_KINDS, WARM_START
from fedsim.metrics.events import Evaluated, Event, Notice, RolledBack, RoundDone, RunEnded, RunStarted
from fedsim.metrics.forecast_summary import FORECAST, describe_naive_forecast
from fedsim.metrics.limits import describe_shortfalls
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import Metric
from fedsim.metrics.missing_tenths import describe_missing_tenths
from fedsim.metrics.registration import BUILT_IN
from fedsim.metrics.sampling_summary import get_section
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.summary_types import Summary, as_summary
from fedsim.metrics.tenths import collect_tenths, is_tenth
from fedsim.metrics.time_units import choose_time_unit
from fedsim.metrics.validity import NOT_MEASURED, UNDEFINED, is_global_model_untrained, is_measured, is_undefined
from fedsim.privacy.description import describe_epsilon_by_probability, describe_guarantee
from fedsim.system.terminal import escape_control_characters
from fedsim.tabular.durations import UNIT_S, choose_unit

if TYPE_CHECKING:
    from rich.console import Console

MAX_PENDING_ROUNDS = 1000
"""How many rounds of training metrics are kept. Evaluation runs in parallel and may arrive rounds later."""
TERMINAL_WIDTH = 80
"""The assumed terminal width. The line that identifies the run is shortened to fit."""
MIN_RUN_WIDTH = 44
"""Beside long names of metrics, that line still has room for the ID, the hash and a short name."""
PROGRESS_PRIORITY = (
    "round", "test_accuracy", "personal", "eta", "dp_epsilon", "virtual_s", "client_updates", "test_loss",
    "train_loss", "rate", "cohort_size",
)  # fmt: skip
"""The pieces of the progress line, in the order in which they get space on a narrow terminal after the run's score."""
MAX_CLIENT_NOTICES = 5
"""How many notices about clients are printed; the store has all of them. Notices about hosts are always printed."""

_KERNELS = {
    "native": "fedsim's C library",
    "sequential": "a plain PyTorch loop",
    "tuned_sequential": "a PyTorch loop with faster convolutions",
    "graphs": "CUDA graphs",
    "dense": "batched matrix products",
    "vmap": "PyTorch's vmap",
    "quadratic": "exact gradients",
    "custom": "a custom training loop",
}
_DETAIL = re.compile(r"(personal|last_seen)_.+_(p[0-9]+|absent\..+)")
"""Matches the detailed metrics of personal models, which appear in reports and the dashboard but not the terminal."""

_DETAIL_IF_PRIVATE = re.compile(r"client_.+_(sd|[pq][0-9]+)|last_seen_.+_p[0-9]+|(personal|last_seen)_.+_absent\..+")
"""Replaces `_DETAIL` if private layers leave the global model incomplete, so that the personal deciles are printed."""


class ConsoleSink(Sink):
    """Prints a run's progress and final results to the terminal.

    On a terminal, the progress line is updated in place and cut to the terminal's width. Otherwise a line is printed
    for the first round, for each evaluated round, and at most once a second for other rounds.
    """

    interval_s = 0.1
    is_global_model_untrained = False
    """Whether the progress line shows the scores of the personal models instead of the global model's."""
    score: str | None = None
    """The global model's main metric, which the progress line adds."""
    evaluate_every: int | None = None
    """The rounds between evaluations, if known. In a log, such a round waits for its scores."""

    def __init__(self, console: Console) -> None:
        self.catalog = MetricCatalog()
        self._console = console
        self._is_terminal = console.is_terminal and not console.is_dumb_terminal
        self._start: RunStarted | None = None
        self._trained: dict[int, Mapping[str, float]] = {}  # training metrics of rounds that await evaluation
        self._evaluated: Mapping[str, float] = {}
        self._latest: Mapping[str, float] = {}
        self._round_times: list[tuple[int, float]] = []  # (round, time) of the first and the latest round
        self._printed = (0, float("-inf"))
        self._client_notices = 0
        self._line_shown = False
        self._notes: list[tuple[str, str]] = []

    def add_note(self, text: str, style: str = "yellow") -> None:
        """Print a line under the title of the run, which has not started yet."""
        self._notes.append((text, style))

    def write(self, events: Sequence[Event]) -> None:
        """Print a batch of events. On a terminal, the progress line is updated once per batch."""
        evaluated = {event.round for event in events if isinstance(event, Evaluated)}
        for event in events:
            match event:
                case RunStarted():
                    self._start = event
                    self._print_line(format_run_start_line(event), "bold")
                    for note, style in self._notes:
                        self._print_line(note, style)
                case RoundDone():
                    self._handle_round_done(event, event.round in evaluated or self._is_evaluation_due(event.round))
                case Evaluated():
                    self._handle_evaluation(event)
                # The summary prints a doubt beside its number.
                case Notice() if event.kind not in (*NOTICE_KINDS.values(), WARM_START):
                    self._handle_notice(event)
                case RolledBack():
                    self._round_times.clear()
                    self._trained.clear()
                    self._printed = (min(self._printed[0], event.round), float("-inf"))
                case RunEnded():
                    self._handle_run_end(event)
        if self._is_terminal and self._round_times:
            self._show_progress()

    def close(self) -> None:
        """Erase the progress line from the terminal."""
        self._erase_progress()

    def _is_evaluation_due(self, round: int) -> bool:
        if self.evaluate_every is None or self._start is None:
            return False
        return round % self.evaluate_every == 0 or round == self._start.rounds

    def _handle_round_done(self, event: RoundDone, is_evaluated: bool) -> None:
        self._trained[event.round] = self._latest = event.values
        while len(self._trained) > MAX_PENDING_ROUNDS:
            del self._trained[next(iter(self._trained))]
        self._round_times = [*self._round_times[:1], (event.round, event.wall_time)]
        if not (self._is_terminal or is_evaluated) and event.wall_time - self._printed[1] >= 1.0:
            self._print_round_metrics(event, event.values)

    def _handle_evaluation(self, event: Evaluated) -> None:
        self._evaluated = event.values
        trained = self._trained.get(event.round, {})
        self._trained = {round: values for round, values in self._trained.items() if round > event.round}
        if not self._is_terminal:
            self._print_round_metrics(event, {**trained, **event.values})

    def _print_round_metrics(self, event: RoundDone | Evaluated, values: Mapping[str, float]) -> None:
        """Print the metrics of one round on a line of their own, which the progress line does not overwrite."""
        line = "  ".join(self._build_progress_line_fields(event.round, values).values())
        self._console.print(line.rstrip(), soft_wrap=True, highlight=False, markup=False)
        self._printed = (event.round, event.wall_time)

    def _build_progress_line_fields(self, round: int, values: Mapping[str, float]) -> dict[str, str]:
        """Return the text fields of the terminal's progress line (round, loss, ETA, ...) by name, in display order."""
        rounds = self._start.rounds if self._start else round
        clients = self._start.num_clients if self._start else 1
        parts = {"round": f"round {round:>{len(str(rounds))}}/{rounds}"}
        if "virtual_s" in values:
            unit = choose_unit(values["virtual_s"])
            parts["virtual_s"] = f"simulated {values['virtual_s'] / UNIT_S[unit]:,.1f} {unit}"
        if "client_updates" in values:
            parts["client_updates"] = f"updates {values['client_updates']:,.0f}"
        forms = {"cohort_size": f"<{len(str(clients))}.0f", "test_accuracy": ".4f", "dp_epsilon": ".3g"}
        for name, metric in self.catalog.registered.items():
            if self.is_global_model_untrained and metric.model == "global":
                continue
            if name in values and name not in parts and is_shown(metric, "progress"):
                parts[name] = f"{metric.display_name} {format_score(name, values, forms.get(name, '<8.4g'))}"
        if self.is_global_model_untrained:
            for name in values:
                if name.startswith("personal_") and name.endswith("_mean"):
                    parts["personal"] = f"{self.catalog.get_title(name)} {format_score(name, values)}"
        elif self.score is not None and self.score in values and self.score not in parts:
            parts[self.score] = f"{self.catalog.get_title(self.score)} {format_score(self.score, values, '<6.4g')}"
        if len(self._round_times) == 2:
            (first, began), (reached, now) = self._round_times
            if now > began and first < reached:
                rate = (reached - first) / (now - began)
                parts["rate"] = f"{rate:.3g} rounds/s"
                if reached < rounds:
                    parts["eta"] = f"ETA {format_duration((rounds - reached) / rate)}"
        return parts

    def _show_progress(self) -> None:
        latest = self._round_times[-1][0]
        parts = self._build_progress_line_fields(latest, {**self._latest, **self._evaluated})
        width = self._console.width - 1  # some terminals wrap when the last column is used
        shown: list[str] = []
        leading = [] if self.score is None else [self.score]
        for name in dict.fromkeys(["round", *leading, *PROGRESS_PRIORITY, *parts]):
            if name in parts and sum(len(parts[k]) + 2 for k in (*shown, name)) - 2 <= width:
                shown.append(name)
        self._erase_progress()
        line = "  ".join(text for name, text in parts.items() if name in shown)
        self._console.print(line[:width], end="", highlight=False, markup=False, soft_wrap=True)
        self._line_shown = True

    def _erase_progress(self) -> None:
        if self._line_shown:
            from rich.control import Control
            from rich.segment import ControlType

            self._console.control(Control(ControlType.CARRIAGE_RETURN, (ControlType.ERASE_IN_LINE, 2)))
            self._line_shown = False

    def _handle_notice(self, event: Notice) -> None:
        if event.client is not None:
            self._client_notices += 1
            if self._client_notices > MAX_CLIENT_NOTICES:
                return
        subject = ""
        if event.client is not None:
            subject = f" client {event.client}"
        elif event.host:
            subject = f" {event.host}"
        last_line = event.text.strip().splitlines()[-1:] or [""]
        self._print_line(f"round {event.round}:{subject} {event.kind}: {last_line[0]}", "yellow")
        if self._client_notices == MAX_CLIENT_NOTICES and event.client is not None:
            self._print_line("further notices about clients are saved in the store but not printed", "yellow")

    def _handle_run_end(self, event: RunEnded) -> None:
        # A resume that stopped before the previously completed round restores the previous result.
        planned = self._start.rounds if self._start else 0
        restored = event.status == "completed" and event.summary.get("rounds", planned) < planned
        if event.status == "interrupted" or restored:  # the command prints its own line after Ctrl-C
            self._erase_progress()
            return
        for line in format_run_result(self._start, event, self._client_notices, self._latest, self.catalog):
            self._print_line(line, "bold" if not line.startswith(" ") else "")
        self._round_times.clear()

    def _print_line(self, line: str, style: str) -> None:
        self._erase_progress()
        self._console.print(
            escape_control_characters(line), style=style or None, soft_wrap=True, highlight=False, markup=False
        )


def format_run_start_line(event: RunStarted) -> str:
    """Return the one-line description that is printed when a run starts."""
    clients = f"{event.num_clients} {pluralize('client', event.num_clients)}"
    rounds = f"{event.rounds} {pluralize('round', event.rounds)}"
    return f"{event.name}: {event.strategy}, {clients}, {rounds}, seed {event.seed}".replace("\n", " ")


def format_run_result(
    start: RunStarted | None,
    end: RunEnded,
    num_notices: int = 0,
    latest: Mapping[str, float] | None = None,
    catalog: MetricCatalog | None = None,
) -> list[str]:
    """Return the lines that are printed when a run ends: its status, final metrics and output paths.

    `latest` holds the last round's metrics.
    """
    catalog = catalog or read_catalog([end.summary])
    took = f" in {format_duration(end.wall_time - start.wall_time)}" if start else ""
    rounds = end.summary.get("rounds")
    length = "? rounds" if rounds is None else f"{rounds} {pluralize('round', rounds)}"
    lines = [f"{end.status} after {length}{took}"]
    final = _select_numeric_metrics(end.summary.get("final", {}))
    detail = _DETAIL_IF_PRIVATE if is_global_model_untrained(end.summary) else _DETAIL
    shown = {name: value for name, value in final.items() if not detail.fullmatch(name) and not is_tenth(name)}
    table = {
        catalog.get_title(name): _format_final(name, value, end.summary)
        for name, value in shown.items()
        if not _is_hidden(catalog.define(name))
    }
    evaluated = end.summary.get("final", {}).get("round")
    if table and evaluated is not None and evaluated < end.summary.get("rounds", 0):
        table = {"last evaluation": f"round {evaluated}"} | table
    kind = "personal" if detail is _DETAIL_IF_PRIVATE else "client"
    if tenths := describe_missing_tenths(kind, end.summary.get("judged") or {}, final):
        table["tenths without a score"] = tenths
    if missed := list_never_predicted(end.summary):
        table["never predicted"] = name_classes(missed)
    if leak := end.summary.get(WARM_START, {}).get("unreliable"):
        table["scores"] = f"unreliable: {leak}"
    if baseline := describe_naive_forecast(end.summary.get(FORECAST)):
        table["baseline"] = baseline
    if shortfalls := describe_shortfalls(end.summary):
        table["attendance"] = "; ".join(shortfalls)
    if privacy := end.summary.get("privacy"):
        table |= describe_guarantee(privacy)
        if "dp_epsilon_by_tenth.1" not in final:
            table |= describe_epsilon_by_probability(privacy)
    totals = _select_numeric_metrics(latest)
    if section := get_section(end.summary):
        table |= _describe_variance(section, totals | final) | _describe_bias(end.summary, totals | final)
        totals.pop(SAMPLING_VARIANCE, None)
    for name in reversed(select_metrics(totals.keys() - final.keys(), "terminal", catalog.define)):
        if name == "virtual_s":
            unit = choose_time_unit([totals[name]])
            doubt = end.summary.get("virtual_s", {}).get("unreliable")
            text = f"{totals[name] / unit.seconds:,.8g}"
            table[unit.rename(catalog.get_title(name))] = f"{text}, unreliable: {doubt}" if doubt else text
        elif not is_tenth(name):
            table[catalog.get_title(name)] = f"{totals[name]:,.8g}" if is_measured(name, end.summary) else NOT_MEASURED
    if staleness := end.summary.get("staleness"):
        median, high, maximum = (staleness["percentiles"][percentile] for percentile in (50, 95, 100))
        table["staleness"] = f"mean {staleness['mean']:.3g}, median {median}, 95th percentile {high}, maximum {maximum}"
    timing = _select_numeric_metrics(end.summary.get("timing", {}))
    if "round_s_median" in timing:
        table["round time, median"] = _format_round_time(timing["round_s_median"])
    if "client_updates_per_s" in timing:
        table["client updates per second"] = f"{timing['client_updates_per_s']:,.0f}"
    if chosen := end.summary.get("engine", {}).get("chosen"):
        table["engine"] = str(chosen)
    if training := end.summary.get("engine", {}).get("training"):
        table |= describe_training(str(training))
    if num_notices:
        table["notices about clients"] = str(num_notices)
    if start:
        table["run"] = "  ".join(filter(None, (start.run, start.scenario_hash[:8], start.name.replace("\n", " "))))
    if start and start.folder:
        table["files"] = _shorten_path(start.folder)
    if start and start.store:
        table["store"] = _shorten_path(start.store)
    width = max(map(len, table), default=0)
    if "run" in table:  # other commands accept the id or the name, and the name may be long
        table["run"] = shorten_text(table["run"], max(MIN_RUN_WIDTH, TERMINAL_WIDTH - len("    ") - width))
    return lines + [f"  {name:<{width}}  {value}" for name, value in table.items()] + _format_tenths(final, catalog)


def format_score(name: str, values: Mapping[str, float], form: str = ".4g") -> str:
    """Format one of an evaluation's values for a progress line."""
    return UNDEFINED if is_undefined(name, as_summary({"final": values})) else format(values[name], form)


def _format_final(name: str, value: float, summary: Summary) -> str:
    if not is_measured(name, summary):
        return NOT_MEASURED
    return UNDEFINED if is_undefined(name, summary) else f"{value:.6g}"


def _describe_variance(section: Mapping[str, Any], latest: Mapping[str, float]) -> dict[str, str]:
    title = BUILT_IN[SAMPLING_VARIANCE].display_name
    # A resumed run that gets its earlier summary back may have no mean of the second half.
    if "consensus_distance" in latest or not section.keys() & {"missing", "second_half"}:
        return {}
    if "missing" in section:
        rows = {title: f"{NOT_MEASURED}: {section['missing']}"}
    else:
        first, last = section["second_half"]["rounds"]
        if section["server_lr"] != 1 or "server_schedule" in section:
            title += " × server rate²"
        rows = {title: f"{float(section['second_half']['scaled_mean']):.3g}, mean over rounds {first} to {last}"}
        if "unreliable" in section:
            rows[title] += f", unreliable: {section['unreliable']}"
    return rows


def _describe_bias(summary: Summary, latest: Mapping[str, float]) -> dict[str, str]:
    title = "bias of the weights"
    section = summary.get("objective_tv", {})
    if "objective_tv" not in latest:
        return {title: f"{NOT_MEASURED}: {section['missing']}"} if "missing" in section else {}
    doubt = f", unreliable: {section['unreliable']}" if "unreliable" in section else ""
    return {title: f"{latest['objective_tv']:.3g}{doubt}"}


def _format_round_time(seconds: float) -> str:
    """Format a time that may be far below a second.

    >>> _format_round_time(0.01234), _format_round_time(0.9996), _format_round_time(1.36)
    ('12.3 ms', '1.0 s', '1.4 s')
    """
    return f"{seconds * 1000:.3g} ms" if seconds < 0.999 else format_duration(seconds)


def describe_training(recorded: str) -> dict[str, str]:
    """Put the summary's line into plain words. The line itself keeps its form, because programs read it.

    >>> reason = "each client needs 46672 bytes, and client.lane_bytes is 8388608"
    >>> describe_training(f"dense, trains up to 179 clients at a time on cpu ({reason})")["kernel"]
    'dense (a client needs 0.047 MB of the 8.4 MB that client.lane_bytes allows at once)'
    >>> describe_training("sequential, trains one client at a time on cpu (client.lane is 1); fedper")["training"]
    'a plain PyTorch loop on cpu, one client after another; fedper'
    """
    found = re.fullmatch(r"(\w+), trains (.+?) at a time on (\S+) \((.*)\)(; .*)?", recorded, re.DOTALL)
    if found is None or found[1] not in _KERNELS:
        return {"training": recorded}
    kernel, clients, device, reason, personal = found.groups("")
    if sizes := re.fullmatch(r"each client needs (\d+) bytes, and client.lane_bytes is (\d+)(.*)", reason):
        needed, allowed = (float(f"{int(size) / 1e6:.2g}") for size in sizes.group(1, 2))
        reason = f"a client needs {needed:,g} MB of the {allowed:,g} MB that client.lane_bytes allows at once{sizes[3]}"
    together = "one client after another" if clients == "one client" else f"for {clients} at once"
    return {
        "training": f"{_KERNELS[kernel]} on {device}, {together}{personal}",
        "kernel": f"{kernel} ({reason})",
    }


def _is_hidden(metric: Metric) -> bool:
    outputs = metric.shown_in
    return outputs is not None and "terminal" not in outputs


def _format_tenths(final: Mapping[str, float], catalog: MetricCatalog) -> list[str]:
    lines = []
    for name, values in collect_tenths(final).items():
        lines.append(f"  {catalog.define(name).display_name}, from the rarest clients")
        decimals = 3 if max(map(abs, values)) < 10 else 1
        lines.append(f"  {''.join(f' {value:6.{decimals}f}' for value in values)}")
    return lines


def shorten_text(text: str, width: int) -> str:
    """Shorten a text to at most `width` characters, and end it with "..." if it was cut.

    >>> shorten_text("digits", 6), shorten_text("digits", 5)
    ('digits', 'di...')
    """
    return text if len(text) <= width else f"{text[: width - 3]}..."


def _shorten_path(path: str) -> str:
    """Return a path relative to the working directory if it is inside that directory."""
    return os.path.relpath(path) if os.path.isabs(path) and Path(path).is_relative_to(Path.cwd()) else path


def _select_numeric_metrics(values: Any) -> dict[str, float]:
    items = values.items() if isinstance(values, Mapping) else ()
    return {name: value for name, value in items if isinstance(value, int | float) and name != "round"}


def format_duration(seconds: float) -> str:
    """Format a duration for display.

    >>> format_duration(0.42), format_duration(75), format_duration(3700)
    ('0.4 s', '1:15', '1:01:40')
    """
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"
