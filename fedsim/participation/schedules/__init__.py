"""Schedules: the cohorts that a process produces, saved to a file, summarized or plotted."""
