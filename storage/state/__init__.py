"""State kept with a log: producers, leader epochs, offset gaps and quarantined files."""
