"""What a report shows of differential privacy: what each epsilon means, and epsilon against p_i."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.analysis.results.confidence_bands import compute_confidence_band
from fedsim.analysis.tenths import Summaries
from fedsim.analysis.views.chart import MetricSubplot
from fedsim.analysis.views.table import TextTable
from fedsim.privacy.description import describe_guarantee


def build_privacy_tables(summaries: Summaries) -> list[TextTable]:
    """Return a table with the guarantee of each scenario that has accounting."""
    rows = []
    for label, runs in summaries.items():
        guarantees = {tuple(describe_guarantee(run["privacy"]).items()): None for run in runs if "privacy" in run}
        rows += [(label, name, text) for guarantee in guarantees for name, text in guarantee]
    return [TextTable("What epsilon means", ("", "", ""), tuple(rows))] if rows else []


def build_privacy_plots(summaries: Summaries, kind: str = "ci") -> list[MetricSubplot]:
    """Plot the mean epsilon of up to ten groups of clients against their mean p_i."""
    curves = {}
    for label, runs in summaries.items():
        seeds = [groups for run in runs if (groups := run.get("privacy", {}).get("by_probability"))]
        if seeds and len(set(seeds[0]["p"])) > 1 and len({len(groups["p"]) for groups in seeds}) == 1:
            band = compute_confidence_band([(np.arange(len(g["p"])), np.array(g["epsilon"])) for g in seeds], kind=kind)
            band = replace(band, rounds=np.mean([groups["p"] for groups in seeds], axis=0))
            curves[label] = band.clip_to_range(0.0, np.inf)
    axis = "participation probability, or share of rounds"
    return [MetricSubplot("epsilon against p_i", curves, "dp_epsilon", x_axis=axis)] if curves else []
