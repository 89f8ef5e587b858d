"""Save and load the checkpoints of a run, on the local disk or in remote storage such as S3."""
