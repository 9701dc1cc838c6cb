"""Checks whether the modules that decode records are compiled, or run as slower source."""

from tierd import native
from tierd.doctor.results import Result, passed, warned


def check_decoder() -> Result:
    if (reason := native.explain_uncompiled()) is None:
        return passed("records are decoded by compiled modules")
    if native.is_disabled():
        return passed(f"records are decoded by uncompiled Python, because {reason}")
    return warned(
        f"records are decoded slowly by uncompiled Python, because {reason}",
        "install a C compiler and Python's headers, and install tierd again",
    )
