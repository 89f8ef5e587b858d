"""Build the components of a run (data, model, strategy, evaluation) from its scenario, for any back end."""

from fedsim.engine.experiment.assembly import build, objective_weights
from fedsim.engine.experiment.components import Experiment

__all__ = ["Experiment", "build", "objective_weights"]
