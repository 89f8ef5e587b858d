"""Clustered strategies, which keep several server models. `inside` lists the rules that can update each model."""
