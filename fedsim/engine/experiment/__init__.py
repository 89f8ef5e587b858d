"""Build the components of a run (data, model, strategy, evaluation) from its scenario, for any back end."""

from fedsim.engine.experiment.build_from_scenario import build_experiment
from fedsim.engine.experiment.components import Experiment
