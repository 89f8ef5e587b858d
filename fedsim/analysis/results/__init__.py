"""Runs, their statistics, and the description of each method. Nothing here knows a table, a chart or a format."""
