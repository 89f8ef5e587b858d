"""Linear regression on three clients whose data differ."""
