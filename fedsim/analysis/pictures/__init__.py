"""Heat maps for reports: participation and cluster membership by client and round."""
