"""Read every catalog, as the tables of a comparison must. A study imports this module while its workers start."""

from fedsim.analysis.results.run_set import list_later_defaults

list_later_defaults()
