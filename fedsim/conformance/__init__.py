"""The conformance checks behind `fedsim check`, for strategies, participation processes, codecs and local training.

Each check is a function that takes a component and returns a `Verdict`: whether a property holds, and what was
observed. You can call the checks from your own tests.

>>> from fedsim.strategies.fedavg import FedAvg
>>> all(check(FedAvg()).holds for check in RULE_CHECKS)
True
"""

from fedsim.conformance import local_training, participation
from fedsim.conformance.aggregation_requests import (
    check_sums_independent_of_node_split,
    check_unbiased,
    check_update_is_linear,
    check_weights_independent_of_cohort,
)
from fedsim.conformance.codecs import CODEC_CHECKS
from fedsim.conformance.corrections import (
    check_absent_client_state_unchanged,
    check_claimed_convergence,
    check_client_batching_invariance,
    check_first_round_uncorrected,
    check_reaches_optimum,
    check_running_means,
    check_zero_strength_has_no_effect,
)
from fedsim.conformance.rules import (
    check_empty_rounds,
    check_fixed_state_keys,
    check_inputs_not_mutated,
    check_repeatable,
    check_resumable,
)
from fedsim.conformance.simulator import QuadraticProblem, RuleCheck, Verdict, simulate
from fedsim.conformance.symmetries import (
    check_client_permutation_invariance,
    check_scale_equivariance,
    check_translation_equivariance,
)

RULE_CHECKS: tuple[RuleCheck, ...] = (
    # First, so that a division by an empty cohort is reported here and not by the other checks that it also breaks.
    check_empty_rounds,
    check_repeatable,
    check_inputs_not_mutated,
    check_fixed_state_keys,
    check_resumable,
    check_weights_independent_of_cohort,
    check_sums_independent_of_node_split,
    check_update_is_linear,
    check_unbiased,
    check_client_permutation_invariance,
    check_translation_equivariance,
    check_scale_equivariance,
)
"""The checks for every aggregation rule."""
CORRECTION_CLAIM_CHECKS: tuple[RuleCheck, ...] = (
    check_first_round_uncorrected,
    check_running_means,
    check_zero_strength_has_no_effect,
    check_absent_client_state_unchanged,
    check_client_batching_invariance,
    check_claimed_convergence,
)
"""The checks for a drift correction, limited to the properties that it claims."""
PARTICIPATION_CHECKS = (
    participation.check_repeatable,
    participation.check_round_order_invariance,
    participation.check_participant_ids_are_valid,
    participation.check_global_generators_unused,
    participation.check_cohorts_are_copies,
    participation.check_participation_frequencies,
)
"""The checks for a participation process."""
LOCAL_TRAINING_CHECKS = (
    local_training.check_repeatable,
    local_training.check_global_generators_unused,
    local_training.check_update_shape,
    local_training.check_resumable,
    local_training.check_repeatable_from_client_state,
    local_training.check_clients_train_independently,
)
"""The checks for custom local training (`client.work`)."""
