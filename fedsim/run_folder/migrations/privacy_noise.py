"""The noise that `noise: auto` chose in earlier releases. No run stores it, and its epsilon relies on it."""

from __future__ import annotations

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.privacy.config import ClientSidePrivacy, Privacy
from fedsim.privacy.pld import MIN_DELTA, MIN_DELTA_PER_USE
from fedsim.scenario.migrations.stored_run import StoredRun


def planned_less_noise(stored: StoredRun, privacy: Privacy | None, sampling_rates: Vector) -> bool:
    """Release 0.5 trusted `pld` for any number of sampled steps, where today's plan needs the Renyi bound."""
    if not stored.began_before("0.6") or not isinstance(privacy, ClientSidePrivacy):
        return False
    if privacy.accountant != "pld" or privacy.noise != "auto" or privacy.delta is None:
        return False
    most_steps = np.array(privacy.planned_uses)[sampling_rates < 1].max(initial=0)
    return bool(privacy.delta >= MIN_DELTA and most_steps > round(privacy.delta / MIN_DELTA_PER_USE))
