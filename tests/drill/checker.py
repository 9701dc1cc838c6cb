"""Restarts the applications on a recovered cluster, and compares their results with ones computed from its input.

Nothing here uses tierd's code or reports.
"""

import itertools
from collections import defaultdict
from contextlib import closing

from drill import applications
from drill.applications import SINK_FILE, SOURCE_FILE, read_lines
from drill.clients import ACCOUNTS, INPUT_PARTITIONS, INPUT_TOPICS, InputWriter, Reader, read_topics

_WINDOW_MS = 5000
_FINAL_AMOUNT = 10**12
"""Exceeds the sum of all ordinary payments, so even a wrong sum shows how many final payments it includes."""
_FINAL_LINE = "end"


def check_recovery(disaster, target, home, class_path):
    """Return the number of recovered payments, and the time that was lost in milliseconds."""
    endpoint = target.endpoint
    result_topics = [f"{protocol}-results" for protocol in target.protocols]
    changelogs = [f"{protocol}-sums-changelog" for protocol in target.protocols]
    recovered = read_topics(endpoint, [*INPUT_TOPICS, "lines", *result_topics, *changelogs])
    _check_input(recovered, disaster.ledger)
    assert len(recovered["payments"]) >= disaster.required_payments, "archived payments are missing"
    for results, changelog in zip(result_topics, changelogs, strict=True):
        _check_state(recovered[results], recovered[changelog], disaster.required_payments)

    final_payments = _complete_input(endpoint, recovered, first_serial=len(disaster.ledger["payments"]))
    (home / SOURCE_FILE).write_text((disaster.home / SOURCE_FILE).read_text() + f"{_FINAL_LINE}\n")
    with (
        applications.running(home, class_path, endpoint, target.protocols) as running,
        closing(Reader(endpoint, result_topics)) as reader,
    ):

        def have_all_finished():
            return reader.poll() and all(
                _has_finished(reader.records[topic], final_payments) for topic in result_topics
            )

        running.wait_until("the final payments are processed", have_all_finished)
        running.wait_until("the sink has the final line", lambda: _FINAL_LINE in read_lines(home / SINK_FILE))
    final = read_topics(endpoint, [*result_topics, "lines"])

    expected = _compute_amounts([*recovered["payments"], *final_payments])
    faults = list(_find_connect_faults(recovered["lines"], final["lines"], disaster.home, home))
    for topic in result_topics:
        faults += [f"{topic}: {fault}" for fault in _find_wrong_results(final[topic], expected)]
    if "Unsupported offset metadata" in running.read_log():
        faults.append("Streams cannot decode the metadata of its offsets, and has lost its stream time")
    assert not faults, "\n".join(faults)
    return len(recovered["payments"]), _find_lost_ms(disaster, recovered, result_topics)


def _find_lost_ms(disaster, recovered, result_topics):
    """Return how long before the disaster the first missing payment was sent, or the first missing result seen."""
    times_ms = [record.timestamp_ms for record in set(disaster.ledger["payments"]) - set(recovered["payments"])]
    for topic in result_topics:
        updates = sum(record.key.startswith("sum/") for record in recovered[topic])
        times_ms += disaster.processed_ms[updates:]
    return disaster.killed_ms - min([disaster.killed_ms, *times_ms])


def _check_input(recovered, ledger):
    for topic, partition in itertools.product(INPUT_TOPICS, range(INPUT_PARTITIONS)):
        found = [record for record in recovered[topic] if record.partition == partition]
        sent = [record for record in ledger[topic] if record.partition == partition]
        assert found == sent[: len(found)], f"{topic}-{partition} is not a prefix of the ledger"


def _check_state(results, changelog, required_payments):
    """The changelog may be compacted already, so only its last values count."""
    updates = [record for record in results if record.key.startswith("sum/")]
    assert len(updates) >= required_payments, f"only {len(updates)} of {required_payments} results were recovered"
    state = {f"sum/{record.key}": int(record.value) for record in changelog}
    for update in updates[:required_payments]:
        assert state.get(update.key, 0) >= int(update.value), f"the recovered state lacks {update}"


def _complete_input(endpoint, recovered, first_serial):
    """Send the missing receipts, then a final payment for each account through each partition. Return the payments."""
    with_receipt = {record.key for record in recovered["receipts"]}
    final_accounts = [account for account in ACCOUNTS for _ in range(INPUT_PARTITIONS)]
    with closing(InputWriter(endpoint)) as writer:
        for payment in recovered["payments"]:
            if payment.key not in with_receipt:
                writer.send_receipt(int(payment.key))
        for serial, account in enumerate(final_accounts, first_serial):
            writer.send_payment(serial, account, _FINAL_AMOUNT)
            writer.send_receipt(serial)
        writer.flush()
        return writer.ledger["payments"]


def _has_finished(results, final_payments):
    """Whether the last record of each path through the topology has arrived, with right or wrong results."""
    latest = {record.key: int(record.value) for record in results}
    are_summed = all(latest.get(f"sum/{account}", 0) >= INPUT_PARTITIONS * _FINAL_AMOUNT for account in ACCOUNTS)
    are_joined = all(f"join/{payment.key}" in latest for payment in final_payments)
    return are_summed and are_joined


def _compute_amounts(payments):
    """Return the amounts that make up each result, by its key."""
    amounts = defaultdict(list)
    for payment in payments:
        account, amount = payment.value.split(",")
        window_start_ms = payment.timestamp_ms // _WINDOW_MS * _WINDOW_MS
        for key in (f"sum/{account}", f"window/{account}/{window_start_ms}", f"join/{payment.key}"):
            amounts[key].append(int(amount))
    return dict(amounts)


def _find_wrong_results(results, expected):
    """An exact result has one update per payment, which raises it by that amount. Others must not end too low."""
    histories = defaultdict(lambda: [0])
    for record in results:
        histories[record.key].append(int(record.value))
    wrong = defaultdict(list)
    for key in sorted(expected.keys() | histories.keys()):
        history = histories[key]
        amounts = expected.get(key, [])
        increments = [after - before for before, after in itertools.pairwise(history)]
        is_right = sorted(increments) == sorted(amounts)
        if not is_right:
            kind = key.split("/")[0]
            wrong[kind].append(
                f"{key} is {history[-1]} after {len(increments)} updates, not {sum(amounts)} after {len(amounts)}"
            )
    return [f"{len(faults)} {kind}s are wrong; {faults[0]}" for kind, faults in wrong.items()]


def _find_connect_faults(recovered, final, old_home, new_home):
    """The file connectors deliver at least once. They must lose no line, and must not start from the beginning."""
    written = read_lines(new_home / SOURCE_FILE)
    in_topic = [record.value for record in final]
    in_new_sink = read_lines(new_home / SINK_FILE)
    if missing := set(written) - set(in_topic):
        yield f"the source connector skipped {len(missing)} lines"
    if missing := set(written) - {*read_lines(old_home / SINK_FILE), *in_new_sink}:
        yield f"the sink connector skipped {len(missing)} lines"
    if written[0] in in_topic[len(recovered) :]:
        yield "the source connector started from the beginning"
    if in_new_sink == in_topic:
        yield "the sink connector started from the beginning"
