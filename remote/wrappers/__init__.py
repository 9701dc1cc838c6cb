"""Rate limits, usage metering, availability tracking and write protection for an `ObjectStore`."""
