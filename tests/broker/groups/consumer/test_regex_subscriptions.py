"""Regex subscriptions of KIP-848 groups."""

import pytest

from broker.groups.consumer.fake_consumer import Consumer, describe_group
from broker.groups.fake_log import FakeTopics
from broker.groups.harness import Rig, run
from tierd.base.ids import Uuid
from tierd.broker.common.regex import Pattern
from tierd.broker.groups.consumer.regex_subscriptions import RegexMatchCache
from tierd.wire.errors import ErrorCode

REFRESH_MS = 1_000


def everything(topic: str) -> bool:
    return True


def test_regex_matches_full_names_of_visible_topics() -> None:
    topics = FakeTopics()
    topics.ids |= {name: Uuid(bytes([number]) * 16) for number, name in enumerate(("orders", "orders-v2", "t"), 3)}
    patterns = RegexMatchCache(topics)
    matching = patterns.resolver(everything)
    assert matching("orders") == {"orders"}
    assert matching(".*(?:orders|t1).*") == {"orders", "orders-v2", "t1"}
    assert patterns.resolver(lambda topic: topic != "t2")("t.?") == {"t", "t1"}
    assert matching("(?=t)t") == frozenset(), "another broker may have accepted this regex"
    del topics.ids["orders"]
    topics.ids["t3"] = Uuid(b"3" * 16)
    assert patterns.resolver(everything)("orders") == frozenset()
    assert patterns.resolver(everything)("t.?") == {"t", "t1", "t2", "t3"}


def test_each_regex_tests_each_topic_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a few hundred members with different regexes would block the event loop."""
    matched: list[str] = []

    class Counted(Pattern):
        def matches(self, text: str) -> bool:
            matched.append(text)
            return super().matches(text)

    monkeypatch.setattr("tierd.broker.groups.consumer.regex_subscriptions.Pattern", Counted)
    topics = FakeTopics()
    patterns = RegexMatchCache(topics)
    for _ in range(3):
        matching = patterns.resolver(everything)
        for number in range(1000):
            matching(f"t{number}")
    assert len(matched) == 1000 * len(topics.names())
    topics.ids["t999"] = Uuid(b"n" * 16)
    assert patterns.resolver(everything)("t999") == {"t999"}
    assert len(matched) == 1000 * (len(topics.names()) - 1) + 1


def test_regex_subscription_picks_up_new_topics() -> None:
    async def scenario() -> None:
        rig = Rig()
        one = Consumer(rig, "one", subscribed_topic_regex="t1|new.*")
        await one.beat()
        assert one.reads == {"t1": {0, 1, 2}}
        rig.topics.ids["new-1"] = Uuid(b"n" * 16)
        await one.beat()
        assert "new-1" not in one.reads, "the regex has not been refreshed yet"
        await rig.pass_time(REFRESH_MS)
        await one.beat()
        assert one.reads == {"t1": {0, 1, 2}, "new-1": {0, 1, 2}}
        (member,) = (await describe_group(rig)).members
        assert (member.subscribed_topic_regex, member.subscribed_topic_names) == ("t1|new.*", ())
        rig.close()

    run(scenario())


def test_names_and_regex_combine_until_regex_is_removed() -> None:
    async def scenario() -> None:
        rig = Rig()
        one = Consumer(rig, "one", "t1", subscribed_topic_regex="t2")
        await one.beat()
        assert set(one.reads) == {"t1", "t2"}
        assert await one.error(subscribed_topic_regex="(") == ErrorCode.INVALID_REGULAR_EXPRESSION
        await one.beat(subscribed_topic_regex="")
        await one.beat(subscribed_topic_regex=None)
        assert set(one.reads) == {"t1"}
        rig.close()

    run(scenario())


def test_regex_subscription_survives_restart_without_rebalance() -> None:
    async def scenario() -> None:
        rig = Rig()
        one, two = (Consumer(rig, name, subscribed_topic_regex="t.") for name in ("one", "two"))
        for _ in range(3):
            await one.beat()
            await two.beat()
        before = (one.epoch, one.reads), (two.epoch, two.reads)
        one.rig = two.rig = rig.restart()
        await two.beat(subscribed_topic_regex=None)
        await one.beat(subscribed_topic_regex=None)
        assert ((one.epoch, one.reads), (two.epoch, two.reads)) == before
        assert sum(map(len, [*one.reads.values(), *two.reads.values()])) == 6
        one.rig.close()

    run(scenario())
