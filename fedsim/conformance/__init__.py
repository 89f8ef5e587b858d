"""The conformance checks behind `fedsim check`, for strategies, participation processes, codecs and local training.

Each check is a function that takes a component and returns a `Verdict`: whether a property holds, and what was
observed. You can call the checks from your own tests.

>>> from fedsim.strategies.fedavg import FedAvg
>>> all(check(FedAvg()).holds for check in LAWS)
True
"""

from fedsim.conformance import processes, work
from fedsim.conformance.codecs import CODEC_LAWS
from fedsim.conformance.corrections import (
    check_clients_independent,
    check_exact_convergence,
    check_state_while_absent,
    check_zero_strength,
    controls_are_means,
    first_round_is_the_rules,
    reaches_the_optimum,
)
from fedsim.conformance.play import Law, Moment, Problem, Verdict, play
from fedsim.conformance.rules import (
    bits_repeat,
    check_no_mutation,
    goes_on_from_its_state,
    keys_are_fixed,
    survives_empty_rounds,
)
from fedsim.conformance.sums import (
    check_coefficients_independent,
    check_sums_across_nodes,
    check_update_is_linear,
    is_unbiased,
)
from fedsim.conformance.symmetries import check_renumbering, check_scaling, place_does_not_matter

LAWS: tuple[Law, ...] = (
    # First, so that a division by an empty cohort is reported here and not by the other checks that it also breaks.
    survives_empty_rounds,
    bits_repeat,
    check_no_mutation,
    keys_are_fixed,
    goes_on_from_its_state,
    check_coefficients_independent,
    check_sums_across_nodes,
    check_update_is_linear,
    is_unbiased,
    check_renumbering,
    place_does_not_matter,
    check_scaling,
)
"""The checks for every aggregation rule."""
CORRECTION_LAWS: tuple[Law, ...] = (first_round_is_the_rules, controls_are_means, reaches_the_optimum)
"""The checks for a drift correction, including exact convergence whether or not the correction claims it."""
CLAIMED: tuple[Law, ...] = (
    first_round_is_the_rules,
    controls_are_means,
    check_zero_strength,
    check_state_while_absent,
    check_clients_independent,
    check_exact_convergence,
)
"""The checks for a drift correction, limited to the properties that it claims."""
PROCESS_LAWS = (
    processes.check_repeatable,
    processes.order_does_not_matter,
    processes.check_client_ids,
    processes.check_global_generators_unused,
    processes.check_cohorts_are_copies,
    processes.check_frequencies,
)
"""The checks for a participation process."""
WORK_LAWS = (
    work.is_seeded,
    work.check_global_generators_unused,
    work.has_a_shape,
    work.goes_on_from_its_state,
    work.check_repeatable_from_state,
    work.check_clients_independent,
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
