"""Assemble the components of a run from its scenario, independently of the back end."""

from fedsim.engine.experiment.assembly import build, objective_weights
from fedsim.engine.experiment.components import Experiment

__all__ = ["Experiment", "build", "objective_weights"]
