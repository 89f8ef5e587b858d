"""Building blocks for config classes: tagged unions, discovery by file name, input files and serialization."""
