"""Count the runs of a comparison or a sweep, and estimate their time and disk space, for `fedsim plan`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from fedsim.core.rng import derive_rng_key
from fedsim.scenario import Scenario, dump, expand_sweep
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.comparison.seeds import choose_seeds
from fedsim.study.inspection.resource_estimates import RunResourceEstimate, estimate_run_resources
from fedsim.study.tuning.tuning_options import read_tuning_request

MAX_MEASURED = 24
"""The most kinds of run to measure. The others count with the mean of these."""


@dataclass(frozen=True)
class StudySize:
    """The runs of a study, in kinds of like cost, and how their number comes about."""

    kinds: Sequence[Sequence[Scenario]]
    description: str

    @property
    def num_runs(self) -> int:
        """The number of runs, with the trials."""
        return sum(map(len, self.kinds))

    @property
    def num_rounds(self) -> int:
        """The rounds of all runs, if none stops early."""
        return sum(run.rounds for runs in self.kinds for run in runs)


@dataclass(frozen=True)
class StudyEstimate:
    """What the runs of a study need, one after another."""

    measured: Sequence[RunResourceEstimate]
    total_s: float | None
    disk_bytes: int


def count_comparison(scenario: Scenario) -> StudySize | None:
    """Return the runs of `fedsim compare`, or None if the scenario says nothing about a comparison."""
    has_variants = scenario.origin is not None and scenario.origin.variants
    if not (scenario.compare or has_variants or scenario.across or scenario.tune or scenario.seeds):
        return None
    study = plan_comparison(scenario, choose_seeds(scenario), None, None, read_tuning_request(scenario))
    runs = study.predict_runs(lambda _: None, 1)
    kinds = defaultdict(list)
    for run in runs:
        kinds[run.setting, run.entry, run.trial is None].append(run.scenario)
    text = f"entries x settings x seeds = {len(study.parts[0].scenarios)} x {len(study.parts)} x {len(study.seeds)}"
    if trials := sum(run.trial is not None for run in runs):
        text += f", and up to {trials:,} for tuning"
    return StudySize([*kinds.values()], text)


def count_sweep(scenario: Scenario) -> StudySize | None:
    """Return the runs of `fedsim sweep`, or None if there is no sweep."""
    if scenario.origin is not None and (search := scenario.origin.search) is not None:
        num_seeds = len(search.seeds) if search.seeds else 1
        text = f"trials x seeds = {search.options.trials} x {num_seeds}, each counted like the scenario itself"
        return StudySize([[scenario] * (search.options.trials * num_seeds)], text)
    if scenario.sweep is None:
        return None
    kinds = defaultdict(list)
    for run in expand_sweep(scenario):
        kinds[dump(replace(run, seed=0))].append(run)
    sizes = " x ".join(str(len(values)) for values in scenario.sweep.values())
    return StudySize([*kinds.values()], f"{' x '.join(scenario.sweep)} = {sizes}")


def estimate_study(size: StudySize, probe_rounds: int) -> StudyEstimate:
    """Measure one run of each kind, and scale the results to the whole study."""
    # A regular stride could meet the same entry in every setting.
    order = sorted(range(len(size.kinds)), key=lambda index: derive_rng_key(0, "plan", index))
    sample = [size.kinds[index] for index in order[:MAX_MEASURED]]
    measured = [estimate_run_resources(runs[0], probe_rounds=probe_rounds) for runs in sample]
    scale = size.num_rounds / sum(run.rounds for runs in sample for run in runs)
    seconds = 0.0
    disk_bytes = 0
    for runs, estimate in zip(sample, measured, strict=True):
        disk_bytes += len(runs) * estimate.get_required_bytes("disk")
        if estimate.timings is not None and estimate.total_s is not None:
            # The runs share the start of the process.
            seconds += len(runs) * (estimate.total_s - estimate.timings.startup_s)
    is_timed = all(estimate.timings is not None for estimate in measured)
    return StudyEstimate(measured, scale * seconds if is_timed else None, round(scale * disk_bytes))
