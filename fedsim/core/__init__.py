"""The interfaces and value types on which all other packages depend.

Subclass `Rule` for a new strategy and `Correction` for a client drift correction. Implement `ParticipationProcess` to
decide which clients take part, and `ClientData` for a dataset. This package does not import PyTorch, Flower or Ray.
"""

from fedsim.core.client_hooks import ClientHalf, LocalStep, Order
from fedsim.core.contracts import (
    ClientDots,
    ClientRows,
    Cohort,
    Correction,
    Diagnostics,
    Dot,
    Ids,
    LinearSum,
    Parameters,
    PeerRule,
    Population,
    Process,
    Rule,
    Strategy,
    Sums,
    Vector,
    World,
)
from fedsim.core.data import ClientData, Examples, Targets
from fedsim.core.errors import (
    CapacityError,
    ClientError,
    ClusterLostError,
    DiskError,
    FedsimError,
    LockedError,
    NoCheckpointError,
    NonFiniteError,
    Problem,
    ScenarioError,
)
from fedsim.core.layout import Buffers, Layout
from fedsim.core.local_work import LocalWork
from fedsim.core.messages import Failure, Reply, Task
from fedsim.core.personal import ModelParts, PersonalLane, PersonalMethod

__all__ = [
    "Buffers",
    "CapacityError",
    "ClientData",
    "ClientDots",
    "ClientError",
    "ClientHalf",
    "ClientRows",
    "ClusterLostError",
    "Cohort",
    "Correction",
    "Diagnostics",
    "DiskError",
    "Dot",
    "Examples",
    "Failure",
    "FedsimError",
    "Ids",
    "Layout",
    "LinearSum",
    "LocalStep",
    "LocalWork",
    "LockedError",
    "ModelParts",
    "NoCheckpointError",
    "NonFiniteError",
    "Order",
    "Parameters",
    "PeerRule",
    "PersonalLane",
    "PersonalMethod",
    "Population",
    "Problem",
    "Process",
    "Reply",
    "Rule",
    "ScenarioError",
    "Strategy",
    "Sums",
    "Targets",
    "Task",
    "Vector",
    "World",
]
