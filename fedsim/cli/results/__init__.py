"""Commands that read or manage the results of runs."""
