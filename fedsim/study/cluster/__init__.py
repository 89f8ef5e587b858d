"""Execute the runs of a comparison or sweep as tasks on a Ray cluster, and copy their folders to the driver."""
