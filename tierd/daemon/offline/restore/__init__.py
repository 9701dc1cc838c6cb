"""Writes the target of `tierd restore`, with the parts that need the broker's registry and record formats."""
