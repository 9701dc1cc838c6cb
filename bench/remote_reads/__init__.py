"""Remote reads at a low rate, and their effect on the delay of local records."""
