"""How scenario.yaml states the format of its folder, and the version of a run's results."""

from fedsim.core.file_formats import KEY
from fedsim.core.releases import RUN_FORMAT

FORMAT_LINE = f"# {KEY}: {RUN_FORMAT.version}\n"
"""The line in the header of scenario.yaml that gives its format."""

RESULTS_VERSION = 2
"""A release raises this if any result changes beyond rounding. A study reuses only runs that have this number."""
