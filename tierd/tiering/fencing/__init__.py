"""Decides which daemon may write to a bucket, and acquires the claim that says so."""
