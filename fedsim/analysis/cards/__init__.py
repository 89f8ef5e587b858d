"""The results of `fedsim reproduce`, which runs a card (a paper's experiment) and tests the paper's claims."""
