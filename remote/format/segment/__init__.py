"""The format of an uploaded segment, which is compatible with Aiven's tiered storage plugin."""
