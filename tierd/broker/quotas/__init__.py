"""Client quotas: their storage, rate measurement and request throttling."""
