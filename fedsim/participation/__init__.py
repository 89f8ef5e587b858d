"""Client availability and client sampling: which clients take part in each round.

The choice depends only on the seed, so all strategies of a comparison get the same clients.
"""

from fedsim.participation.config import Participation
from fedsim.participation.distributions import laws
from fedsim.participation.environment import ScheduleHash, hash_so_far, schedule_hash
from fedsim.participation.processes import AnyParticipation, catalogue

__all__ = [
    "AnyParticipation",
    "Participation",
    "ScheduleHash",
    "catalogue",
    "hash_so_far",
    "laws",
    "schedule_hash",
]
