"""The `processes` back end: hosts are worker processes on this machine."""
