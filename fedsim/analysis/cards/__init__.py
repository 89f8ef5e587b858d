"""Results of cards. A card reproduces a paper's experiment and checks each of the paper's claims."""
