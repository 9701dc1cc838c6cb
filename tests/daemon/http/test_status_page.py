"""The HTML of the status page."""

import asyncio
import re
from html.parser import HTMLParser

import aiohttp
import pytest

from kit.builders.status_documents import complete_document, partition_row, status_document
from tierd.config.bucket import Prices
from tierd.daemon.http.metrics import Health, HealthState
from tierd.daemon.http.page import Snapshot, View, render_page
from tierd.daemon.http.server import HttpServer
from tierd.status.summary import summarize
from tierd.tiering.context.bucket_usage import StoredRow, UsageRow, sum_by_operation
from tierd.tiering.costs.report import cost_document

MARKUP = """"'><script>x</script> https://ada:hunter2@host/ \udc80"""
NODE = {
    "node": 2, "host": "kafka-2", "partitions": 4, "waiting_bytes": 0, "trouble": None, "report_age_ms": 600_000,
    "stale": True, "superseded": False, "archive_lag_ms": 600_000,
}  # fmt: skip


def render(document, cost=None, **view):
    return render_page(Snapshot(summary=summarize(complete_document(document)), taken_ms=0, cost=cost), View(**view))


def text_of(page):
    return " ".join(re.sub(r"<style>.*</style>|<[^>]*>", " ", page, flags=re.DOTALL).split())


def test_kept_records_are_shown_with_the_way_to_read_them():
    kept = {"topic": "orders", "state": "kept", "ranges": [[0, 3, 8]]}
    text = text_of(render(status_document(partition_row(), deleted_records=[kept])))
    assert "Deleted records orders: offsets 3 to 7 of partition 0 have expired, but are kept" in text
    assert "--include-deleted" in text


def test_problems_ranges_and_totals_are_shown():
    problems = [{"kind": "lost", "where": "orders-1", "detail": "offset 7 is lost"}]
    rows = (partition_row(), partition_row(partition=1, remote_gaps=[[7, 8]]))
    page = render(status_document(*rows, problems=problems, health={"status": "degraded", "reasons": ["r"]}))
    assert "<title>tierd: Degraded</title>" in page
    for text in ("orders-1 : offset 7 is lost", "Archive lag 5s", "On local disk 2.0 KiB 3.0 GiB free"):
        assert text in text_of(page)
    assert "remote only: offsets 0 to 6; gap: offsets 7 to 7; remote only: offsets 8 to 49; both: offsets 50" in page
    assert min(map(float, re.findall(r'<rect class="gap" x="[\d.]+%" width="([\d.]+)%"', page))) >= 2


def test_cost_is_that_of_the_cost_command():
    used = [UsageRow("2026-12", topic, "PutObject", 1_000_000, 5, 1 << 30) for topic in "ab"]
    stored = [StoredRow("", 1, 1000 << 30)]
    cost = cost_document(Prices(), sum_by_operation(used), stored, month="2026-12")
    assert cost["total"] == cost_document(Prices(), used, stored, month="2026-12")["total"]
    assert f"{cost['total']['storage_cost_per_month']:.2f} USD" in render(status_document(), cost)


def test_unknown_values_are_not_shown_as_healthy():
    row = partition_row(copied_to=None, remote_bytes=None, oldest_unarchived_ms=None)
    text = text_of(render(status_document(row, tierer_responding=False)))
    for expected in ("Unknown", "the tierer is not responding", "Archive lag - not known", "unknown: 50 offsets"):
        assert expected in text
    assert not re.search(r"\bok\b", text, re.IGNORECASE)


def test_watch_mode_lists_the_nodes():
    text = text_of(render(status_document(mode="watch", claim="none", fleet=[NODE])))
    assert "node 2 kafka-2 4 0 B up to 10m 10m ago stale" in text
    assert "1 watch mode node has no current report." in text
    assert "There are no topics yet." in text


@pytest.mark.parametrize("mode", ["own", "watch"])
@pytest.mark.parametrize("view", [{}, {"topic": "orders"}, {"topic": MARKUP}, {"search": MARKUP}])
def test_all_text_is_escaped_and_masked(mode, view):
    space = {"directory": MARKUP, "sole_copy_bytes": 0, "free_bytes": 0, "time_left_ms": 1, "low": 1, "detail": MARKUP}
    document = status_document(
        partition_row(waiting={"reason": "paused", "detail": MARKUP}),
        mode=mode,
        conditions=[MARKUP],
        problems=[{"kind": "failing", "where": MARKUP, "detail": MARKUP}],
        bucket={"notes": [f"{MARKUP} x"], "delete_refused": []},
        fleet=[NODE | {"host": MARKUP, "trouble": MARKUP}],
        unreadable_nodes=[{"node": 3, "error": MARKUP}],
        fleet_error=MARKUP,
        pin_space=[space],
    )
    document["directories"][0] |= {"path": MARKUP, "reason": MARKUP, "total_bytes": None, "free_bytes": None}
    page, elements, parser = render(document, **view), [], HTMLParser()
    parser.handle_starttag = lambda name, attributes: elements.append((name, dict(attributes)))
    parser.feed(page)
    assert "script" not in dict(elements)
    assert page.count("&lt;script&gt;") >= 10
    assert page.count("hunter2") == ("search" in view), "only the visitor's own input is repeated"
    links = {attributes["href"] for _, attributes in elements if "href" in attributes}
    assert {link for link in links if not link.startswith("?")} == {"data:,", "health", "metrics"}


@pytest.mark.slow
@pytest.mark.parametrize("topics", [1, 5_000])
def test_page_is_bounded_at_5000_partitions_and_starts_with_the_problems(topics):
    gaps = [[offset, offset + 1] for offset in range(0, 40, 2)]
    rows = [partition_row(f"t{n % topics}", n // topics, remote_gaps=gaps * (n < 100)) for n in range(5_000)]
    last = f"{rows[-1]['topic']}-{rows[-1]['partition']}"
    problems = [{"kind": "failing", "where": last, "detail": "x" * length} for length in range(1, 200)]
    snapshot = Snapshot(summary=summarize(status_document(*rows, problems=problems)), taken_ms=0)
    names = []
    for number in range(1, 51):
        page = render_page(snapshot, View(topic="t0" if topics == 1 else "", page=number))
        assert len(page) < 150_000
        names += re.findall(r'<th scope="row">(?:<a [^>]*>)?t?(\d+)<', page)
    assert names == ["4999", *map(str, range(4_999))]
    assert "189 more; run" in page


def test_internal_topics_are_hidden_unless_they_have_a_problem():
    document = status_document(partition_row("__consumer_offsets"), partition_row("orders"), partition_row("users"))
    assert "__consumer_offsets" not in render(document)
    assert "__consumer_offsets" in render(document, internal=True)
    assert "users" not in render(document, search="ORD")
    document["problems"] = [{"kind": "offline", "where": "__consumer_offsets-0", "detail": "is offline"}]
    assert ">__consumer_offsets</a></th>" in render(document)


def test_page_is_served_read_only_with_a_strict_policy():
    snapshot = Snapshot(summary=summarize(status_document(partition_row())), taken_ms=0)
    expected = {"": 200, "?topic=orders&page=999": 200, "?page=-1": 200, f"?page={'9' * 5_000}": 200}
    expected |= {"?page=²": 200, "?search=%ff%00": 200, "?topic=none": 404}

    async def get_snapshot():
        return snapshot

    async def run():
        server = HttpServer("127.0.0.1", 0, health=lambda: Health(HealthState.OK), samples=None, snapshot=get_snapshot)
        host, port = await server.start()
        async with aiohttp.ClientSession() as session:
            for query, status in expected.items():
                async with session.get(f"http://{host}:{port}/{query}") as response:
                    assert (response.status, response.content_type) == (status, "text/html"), query
                    assert response.headers["Content-Security-Policy"].startswith("default-src 'none'; style-src 'sha")
            async with session.post(f"http://{host}:{port}/") as response:
                assert response.status == 405
        await server.stop()

    asyncio.run(run())


def test_bucket_size_does_not_call_lost_segments_readable():
    assert "2.0 KiB uploaded segments, including lost ones" in text_of(
        render(status_document(partition_row(remote_gaps=[[7, 8]])))
    )
    assert "lost ones" not in render(status_document(partition_row()))


def test_note_does_not_repeat_a_problem():
    assert (
        render(status_document(conditions=["Kafka is down"], bucket={"notes": ["Kafka is down"]})).count("is down") == 1
    )


def test_pause_is_in_the_banner():
    pause = {"since_ms": 0, "why": "<b>move", "detail": "paused by `tierd pause`"}
    page = render(status_document(partition_row(), pause=pause, bucket={"notes": [pause["detail"]]}))
    assert "OK uploads paused since 1970-01-01 00:00:00 UTC: &lt;b&gt;move Archive lag" in text_of(page)
    assert 'class="verdict blocked"' in page
    assert "Notes" not in text_of(page)


def test_long_endpoint_is_not_cut():
    endpoint = "https://bucket.vpce-0123456789abcdef0-abcdefgh.s3.eu-central-1.vpce.example:21100"
    conditions = [f"cannot reach {endpoint} since", f'failed: "{endpoint}/{"key/" * 30}"']
    assert text_of(render(status_document(conditions=conditions))).count(endpoint) == 2
