"""The property checks behind `fedsim check`, for rules, corrections, participation, codecs and local training.

Each check is a function that returns a `Verdict`: whether the property holds, and what was observed.
"""

from fedsim.conformance import processes, work
from fedsim.conformance.codecs import CODEC_LAWS
from fedsim.conformance.corrections import (
    controls_are_means,
    exact_where_claimed,
    first_round_is_the_rules,
    memories_wait,
    off_is_the_rule,
    reaches_the_optimum,
    rows_are_apart,
)
from fedsim.conformance.play import Law, Moment, Problem, Verdict, play
from fedsim.conformance.rules import (
    bits_repeat,
    goes_on_from_its_state,
    keys_are_fixed,
    survives_empty_rounds,
    writes_to_nothing,
)
from fedsim.conformance.sums import adds_up, is_unbiased, moves_by_its_coefficients, stands_alone
from fedsim.conformance.symmetries import names_do_not_matter, place_does_not_matter, size_does_not_matter

LAWS: tuple[Law, ...] = (
    # First, so that a division by an empty cohort is reported here and not by the other checks that it also breaks.
    survives_empty_rounds,
    bits_repeat,
    writes_to_nothing,
    keys_are_fixed,
    goes_on_from_its_state,
    stands_alone,
    adds_up,
    moves_by_its_coefficients,
    is_unbiased,
    names_do_not_matter,
    place_does_not_matter,
    size_does_not_matter,
)
"""The checks for every aggregation rule."""
CORRECTION_LAWS: tuple[Law, ...] = (first_round_is_the_rules, controls_are_means, reaches_the_optimum)
"""The checks for a drift correction, including exact convergence whether or not the correction claims it."""
CLAIMED: tuple[Law, ...] = (
    first_round_is_the_rules,
    controls_are_means,
    off_is_the_rule,
    memories_wait,
    rows_are_apart,
    exact_where_claimed,
)
"""The checks for a drift correction, limited to the properties that it claims."""
PROCESS_LAWS = (
    processes.check_repeatable,
    processes.order_does_not_matter,
    processes.ids_are_clients,
    processes.touches_no_generator,
    processes.answers_are_its_own,
    processes.frequencies_are_the_probabilities,
)
"""The checks for a participation process."""
WORK_LAWS = (
    work.is_seeded,
    work.ignores_generators,
    work.has_a_shape,
    work.goes_on_from_its_state,
    work.keeps_what_it_was_given,
    work.ignores_other_clients,
)
"""The checks for custom local training (`client.work`)."""

__all__ = [
    "CLAIMED",
    "CODEC_LAWS",
    "CORRECTION_LAWS",
    "LAWS",
    "PROCESS_LAWS",
    "WORK_LAWS",
    "Law",
    "Moment",
    "Problem",
    "Verdict",
    "bits_repeat",
    "controls_are_means",
    "first_round_is_the_rules",
    "goes_on_from_its_state",
    "keys_are_fixed",
    "play",
    "reaches_the_optimum",
    "survives_empty_rounds",
]
