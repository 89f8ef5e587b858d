"""Choose each compared method's settings on validation data: plan the trials, train them and score them."""
