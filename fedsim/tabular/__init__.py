"""The reader for all tabular input files: data tables, availability traces, device speeds and edge lists.

`decoding` turns a file into text, `records` splits it into rows, `header` finds the delimiter and the header, `cells`
holds the result column by column, and `numbers` parses the cells. The package does not import pandas.
"""
