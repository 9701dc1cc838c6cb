"""The consistent cut of `restore` and `replay`. Start with `cut_planner.py`, which explains the rule."""
