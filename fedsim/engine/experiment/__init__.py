"""What a run is made of, apart from where it runs, and the probe that looks at its updates."""

from fedsim.engine.experiment.assembly import build, objective_weights
from fedsim.engine.experiment.components import Experiment

__all__ = ["Experiment", "build", "objective_weights"]
