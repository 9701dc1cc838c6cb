"""Mirror mode and replay with small batches and over a distance, beside release 0.2.0."""
