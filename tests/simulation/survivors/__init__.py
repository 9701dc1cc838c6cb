"""Exactly-once applications that keep running through the mishaps of own mode.

24. A transaction has the outcome returned to its producer. Only a reported loss after the commit changes that.
25. A transaction fails only after a mishap or its timeout, and none stays open. A restart fences no producer, and a
    producer that starts after a recovery commits at its first attempt.
26. With the WAL, each input that a group has passed has exactly one result, unless tierd reports otherwise.
"""
