"""`tierd cat` with filters, `--last`, `--limit` and `--order time`."""

import heapq
import math
from itertools import zip_longest

from simulation.kernel import Violation, kernel
from simulation.reads.frozen_archive import Report, parse_lines
from simulation.reads.omissions import require_no_false_alarm, require_reported, require_unreadable_reported
from simulation.reads.selection import Selection


def check_cat(topic, rng, selection=None):
    shape = rng.choice([None, None, None, "--last", "--limit"])
    count = rng.choice([1, 3, rng.randint(1, 40)])
    is_by_time = rng.random() < 0.3
    is_filtered = (shape is None and not is_by_time) or rng.random() < 0.5
    if selection is None:
        selection = Selection.choose(rng, topic) if is_filtered else Selection()
    options = {shape: count, "--order": "time" if is_by_time else None}
    options = {option: value for option, value in options.items() if option and value}
    words = ["cat", topic.name, *selection.words, *(word for pair in options.items() for word in pair)]
    selection.count("cat")
    for option in options:
        kernel.count(f"cat {option}")

    process = topic.archive.run(*words)
    reader = " ".join(map(str, words))
    report = Report.from_cat(process)
    if process.exit_code != report.choose_exit_code(selection):
        raise Violation(f"3: {reader} exited with {process.exit_code}: {process.err}")
    rows = [[(partition, record) for record in records] for partition, records in selection.apply(topic).items()]
    if shape == "--last":
        newest = sorted((row for records in rows for row in records[-count:]), key=_rank)[-count:]
        rows = [[row for row in records if row in newest] for records in rows]
    expected = list(heapq.merge(*rows, key=_rank)) if is_by_time else [row for records in rows for row in records]
    for wanted, found in zip_longest(expected[:count] if shape else expected, parse_lines(process.out)):
        if wanted != found:
            raise Violation(f"8: {reader} returned {found} in place of {wanted}. It reports {report}")
    require_no_false_alarm(reader, [topic], selection, report)
    if shape is None or len(expected) < count:
        require_reported(reader, topic, selection, report)
    elif selection.latest_per_key:  # a later range may have replaced a printed record
        printed = {partition: math.inf for partition, _ in expected[:count]}
        require_unreadable_reported(reader, [topic], selection, report, printed)


def _rank(row):
    partition, record = row
    return record.timestamp_ms, partition, record.offset
