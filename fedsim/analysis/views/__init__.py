"""The values `Table` and `Chart`, and the builders that make them of results. A builder knows no format."""
