"""Benchmarks of the latency of live clients, and of the CPU time that they cost, while tierd archives their records."""
