"""The transfer scheduler: the threads, request concurrency and memory that all bucket work of a process shares."""
