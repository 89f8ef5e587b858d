"""Save, summarize and plot participation schedules, which list the participants of each round."""
