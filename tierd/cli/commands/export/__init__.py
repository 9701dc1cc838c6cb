"""`tierd export`: the command and its report."""
