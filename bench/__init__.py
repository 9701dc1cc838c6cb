"""Benchmarks that compare tierd with minimal baseline servers and with Kafka. See `python -m bench --help`."""

import sys
from pathlib import Path

_KIT = str(Path(__file__).parents[1] / "tests")
if _KIT not in sys.path:
    sys.path.append(_KIT)  # the benchmarks start servers with the test kit
