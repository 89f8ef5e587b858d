"""Client availability and client sampling: which clients take part in each round.

Availability depends only on the seed, so it is the same for all strategies of a comparison.
"""

from fedsim.core.draw import Draw
from fedsim.participation.config import Participation
from fedsim.participation.distributions import get_probability_distributions
from fedsim.participation.processes import AnyParticipation, get_catalog
from fedsim.participation.sampling_design import SamplingDesign
from fedsim.participation.selection_round import Feedback, SelectionRound
from fedsim.participation.selector import Selector
from fedsim.participation.simulator import ScheduleHash, compute_running_hash, schedule_hash

__all__ = ["Draw", "SamplingDesign", "Selector"]
