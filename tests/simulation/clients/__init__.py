"""Clients that repeat each request until they know its outcome, so that the contents of every log are known exactly.

13. A consumer gets exactly the committed records from any offset or time, in either tier. A repeated request has no
    second effect. A group has the offsets of its last committed transaction.

They import nothing of tierd.
"""
