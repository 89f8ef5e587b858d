"""Run the runs of a study as tasks on a Ray cluster, and collect their folders on the driver."""
