"""Store the label shift of each setting and seed of the benchmark's cards beside their records.

    python -m benchmarks.card_shifts

The shift is that of FedAvg's run. If its record is too old to have one, the schedule is replayed without training, as
in `fedsim participation`. That needs the card's data.
"""

from __future__ import annotations

import csv
from collections.abc import Iterator
from pathlib import Path

from fedsim.analysis.cards.records import read_records
from fedsim.cli.scenario.attack_odds import build_scenario_process
from fedsim.cli.scenario.clients import load_clients
from fedsim.cli.scenario.label_shift import ReplyCounter
from fedsim.data.client_labels import read_client_labels
from fedsim.participation.schedules.statistics import summarize_participation_process
from fedsim.scenario import Scenario
from fedsim.study.cards.reproduce import load_paper_reproduction_card, plan_card

RESULTS = Path(__file__).parents[1] / "scenarios" / "cards" / "results"
CARDS = (
    "fleet-phones",
    "fleet-skype",
    "fleet-augmented",
    "fleet-letter",
    "fleet-extrasensory",
    "real-fleet",
    "rare-clients",
    "rare-clients-fashion",
)


def replay_shift(scenario: Scenario) -> float:
    """Return the label shift that a run of this scenario would report."""
    data, environment = load_clients(scenario)
    process = build_scenario_process(scenario, environment, scenario.rounds)
    replies = ReplyCounter(scenario, data, process)
    summarize_participation_process(process, scenario.rounds, [], None, replies.add_round)
    labels = read_client_labels(data)
    assert labels is not None
    shift = replies.meter.measure(labels, scenario.seed)
    assert shift is not None
    return shift.value


def list_shifts(card: str) -> Iterator[tuple[str, int, float]]:
    """Yield the setting, the seed and the shift of each of FedAvg's final runs."""
    scenarios: dict[tuple[str, int], Scenario] = {}
    for record in read_records(RESULTS / f"{card}.jsonl.xz").values():
        if record.entry != "FedAvg" or record.trial is not None:
            continue
        shift = record.summary.get("label_shift", {}).get("value")
        if shift is None:
            if not scenarios:
                runs = plan_card(load_paper_reproduction_card(card)).list_runs()
                scenarios = {(run.setting, run.scenario.seed): run.scenario for run in runs if run.entry == "FedAvg"}
            shift = replay_shift(scenarios[record.setting, record.seed])
        yield record.setting, record.seed, shift


def main() -> None:
    """Write `label-shifts.csv`."""
    rows = [
        (card, setting, seed, f"{shift:.6f}") for card in CARDS for setting, seed, shift in sorted(list_shifts(card))
    ]
    with (RESULTS / "label-shifts.csv").open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([("card", "setting", "seed", "label_shift"), *rows])


if __name__ == "__main__":
    main()
