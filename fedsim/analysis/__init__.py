"""Analysis of results: paired statistics, tables, figures, reports and pandas frames."""
