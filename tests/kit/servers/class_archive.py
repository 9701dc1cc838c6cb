"""Writes a class data sharing archive, which nearly halves the CPU time of starting Kafka or one of its tools.

Run it with `python -m kit.servers.class_archive`. The tests work without it, and Java ignores one that is out of date.
"""

import tempfile
from pathlib import Path

from kit.servers import kafka


def write_archive():
    kafka.CLASS_ARCHIVE.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=kafka.CLASS_ARCHIVE.parent) as home:
        written = Path(home, "classes.jsa")
        broker = kafka.Kafka(Path(home), flags=(*kafka.QUICK_START, f"-XX:ArchiveClassesAtExit={written}")).start()
        try:
            broker.tool("TopicCommand", "--create", "--topic", "sample")
        finally:
            broker.stop()
        if written.exists():  # not every build of Java supports it
            written.replace(kafka.CLASS_ARCHIVE)


if __name__ == "__main__":
    write_archive()
