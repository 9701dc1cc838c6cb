"""Rewrites archived segments. `replacement.py` has the mechanism, which `rewriter.py` uses to merge and to compact."""
