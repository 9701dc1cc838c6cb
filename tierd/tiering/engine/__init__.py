"""Builds the tierer's components, connects them and schedules their periodic work."""
