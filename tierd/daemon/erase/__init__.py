"""The daemon side of `tierd erase`: its journal, the local logs, and the order of the steps."""
