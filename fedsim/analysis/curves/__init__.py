"""Custom figures: the user chooses the metrics, the x axis, and a scenario key that splits the runs into panels."""
