"""Checks whether records are decoded by the C module or by the slower Python code."""

from tierd import native
from tierd.doctor.results import Result, list_names, passed, warned


def check_decoder() -> Result:
    if native.is_disabled():
        return passed(f"records are decoded in Python, because {native.DISABLING_VARIABLE} is set")
    if native.compiled is None:
        return warned(
            f"records are decoded slowly in Python, because the C module is unavailable: {native.unavailable_reason}",
            "install GCC 14 or newer and Python's headers, and install tierd again",
        )
    if missing := native.load_codecs():
        return warned(
            f"records are decoded by the C module, but it finds no library for {list_names(missing)}",
            "install the system's libraries (`apt install zlib1g liblz4-1 libzstd1`)",
        )
    return passed("records are decoded by the C module")
