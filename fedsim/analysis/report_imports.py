"""Read every catalog, as the tables of a comparison must. A study imports this module while its workers start."""

from fedsim.analysis.results.omitted_values import list_added_keys

list_added_keys()
