"""The version of a run's folder, which covers all its files, and the version of its results."""

from fedsim.core.file_formats import KEY, VersionedFormat

# The steps between the formats need the whole folder, so they are in `fedsim.run_folder.migrations`.
RUN_FORMAT = VersionedFormat("run folder", (dict,) * 12)
FORMAT_LINE = f"# {KEY}: {RUN_FORMAT.version}\n"
"""The line in the header of scenario.yaml that gives its format."""

RESULTS_VERSION = 2
"""A release raises this if any result changes beyond rounding. A study reuses only runs that have this number."""
