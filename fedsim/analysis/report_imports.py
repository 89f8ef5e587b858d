"""Read every catalog, as the tables of a comparison must. A study imports this module while its workers start."""

from fedsim.analysis.results.omitted_values import list_omitted_settings

list_omitted_settings()
