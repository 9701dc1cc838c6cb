"""Estimates and reports what an archive costs, for `tierd plan` and `tierd cost`."""
