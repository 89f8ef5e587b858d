"""Which release wrote which format of the run folder."""

from fedsim.core.file_formats import VersionedFormat

# The steps between the formats need the whole folder, so they are in `fedsim.scenario.migrations`.
RUN_FORMAT = VersionedFormat("run folder", (dict,) * 12)
RELEASES = {
    1: "0.2",
    2: "0.3",
    3: "0.4",
    4: "0.5",
    5: "0.6",
    6: "0.7",
    7: "0.8",
    8: "0.9",
    9: "0.10",
    10: "0.11",
    11: "0.12",
    12: "0.13",
    13: "0.14",
}
"""The last release that wrote each format. A run's recorded version is no guide: 0.3 says 0.2.0."""
FORMATS = {release: number for number, release in RELEASES.items()}
THIS_RELEASE = RELEASES[max(RELEASES)]
