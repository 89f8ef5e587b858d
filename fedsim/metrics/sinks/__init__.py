"""Sinks, which receive the events of a run and write them to a terminal, a service or an experiment tracker."""
