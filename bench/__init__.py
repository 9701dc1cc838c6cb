"""Benchmarks that compare tierd with minimal baselines and with Kafka.

`make bench` runs `bench.sections`, which lists the commands behind docs/reference/performance.md.
"""

import sys
from pathlib import Path

_KIT = str(Path(__file__).parents[1] / "tests")
if _KIT not in sys.path:
    sys.path.append(_KIT)  # the benchmarks start servers with the test kit
