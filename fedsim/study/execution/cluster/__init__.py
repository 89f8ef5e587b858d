"""Execute the runs of a study on a Ray cluster, each whole run in one worker.

On the driver, `dispatch` hands out the runs, `pool` keeps the workers, and `returned_runs` stores what they report.
`remote_task` is the worker, and `file_transfer` brings it the input files.
"""
