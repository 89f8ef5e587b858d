"""The reader for all tabular input files: data tables, availability traces, device speeds and edge lists.

`decoding` turns a file into text. `row_readers`, `quoting`, `json_rows` and `workbooks` split it into rows. `header`
finds the delimiter and the header, and `skipped_rows` the rows that are not data. `cells` holds the result column by
column, and `numbers` parses the cells. `arrow_reader` is a faster path to the same result, for large clean files.
`times` finds the format of a column of times, and `time_formats` parses it.
"""
