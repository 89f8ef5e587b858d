"""The interfaces and value types on which all other packages depend.

Subclass `Rule` for a new strategy and `Correction` for a client drift correction. Implement `ParticipationProcess` to
decide which clients take part, and `ClientData` for a dataset. This package does not import PyTorch, Flower or Ray.
"""

from fedsim.core.client_hooks import (
    ClientHookInputs,
    ClientHooks,
    ClientInstructions,
    ClientSetup,
    LocalStep,
    TrainedClients,
    TrainingAdjustments,
)
from fedsim.core.contracts import (
    ClientDots,
    ClientRows,
    Cohort,
    Correction,
    Diagnostics,
    Dot,
    EnvironmentInfo,
    Ids,
    LinearSum,
    Parameters,
    ParticipationProcess,
    PeerRule,
    Population,
    Rule,
    StepResult,
    Strategy,
    Sums,
    Vector,
)
from fedsim.core.data import ClientData, Examples, TargetSpec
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
from fedsim.core.evaluation_hooks import EvaluationHook
from fedsim.core.local_training import LocalTrainingConfig
from fedsim.core.messages import Failure, Reply, Task
from fedsim.core.model_layout import Buffers, Layout
from fedsim.core.personalization import ModelParts, PersonalLane, PersonalMethod
from fedsim.core.server_context import ServerContext
from fedsim.core.update_age import ForgetsUpdates

__all__ = [
    "Buffers",
    "CapacityError",
    "ClientData",
    "ClientDots",
    "ClientError",
    "ClientHookInputs",
    "ClientHooks",
    "ClientInstructions",
    "ClientRows",
    "ClientSetup",
    "ClusterLostError",
    "Cohort",
    "Correction",
    "Diagnostics",
    "DiskError",
    "Dot",
    "EnvironmentInfo",
    "EvaluationHook",
    "Examples",
    "Failure",
    "FedsimError",
    "ForgetsUpdates",
    "Ids",
    "Layout",
    "LinearSum",
    "LocalStep",
    "LocalTrainingConfig",
    "LockedError",
    "ModelParts",
    "NoCheckpointError",
    "NonFiniteError",
    "Parameters",
    "ParticipationProcess",
    "PeerRule",
    "PersonalLane",
    "PersonalMethod",
    "Population",
    "Problem",
    "Reply",
    "Rule",
    "ScenarioError",
    "ServerContext",
    "StepResult",
    "Strategy",
    "Sums",
    "TargetSpec",
    "Task",
    "TrainedClients",
    "TrainingAdjustments",
    "Vector",
]
