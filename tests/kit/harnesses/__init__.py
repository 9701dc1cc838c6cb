"""Sets up one part of tierd for a test and gives convenient access to it."""
