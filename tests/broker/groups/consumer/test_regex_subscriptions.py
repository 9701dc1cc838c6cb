"""Regex subscriptions of KIP-848 groups."""

import pytest

from broker.groups.consumer.fake_consumer import Consumer, describe_group
from broker.groups.fake_log import FakeTopics
from broker.groups.harness import CoordinatorHarness, run
from tierd.base.ids import Uuid
from tierd.broker.common.regex import Pattern
from tierd.broker.groups.consumer.group import RegexMatchCache
from tierd.protocol.codes import ErrorCode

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

    monkeypatch.setattr("tierd.broker.groups.consumer.group.Pattern", Counted)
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
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", subscribed_topic_regex="t1|new.*")
        await one.heartbeat()
        assert one.owned == {"t1": {0, 1, 2}}
        harness.topics.ids["new-1"] = Uuid(b"n" * 16)
        await one.heartbeat()
        assert "new-1" not in one.owned, "the regex has not been refreshed yet"
        await harness.advance_time(REFRESH_MS)
        await one.heartbeat()
        assert one.owned == {"t1": {0, 1, 2}, "new-1": {0, 1, 2}}
        (member,) = (await describe_group(harness)).members
        assert (member.subscribed_topic_regex, member.subscribed_topic_names) == ("t1|new.*", ())
        harness.close()

    run(scenario())


def test_names_and_regex_combine_until_regex_is_removed() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one = Consumer(harness, "one", "t1", subscribed_topic_regex="t2")
        await one.heartbeat()
        assert set(one.owned) == {"t1", "t2"}
        assert await one.error(subscribed_topic_regex="(") == ErrorCode.INVALID_REGULAR_EXPRESSION
        await one.heartbeat(subscribed_topic_regex="")
        await one.heartbeat(subscribed_topic_regex=None)
        assert set(one.owned) == {"t1"}
        harness.close()

    run(scenario())


def test_regex_subscription_survives_restart_without_rebalance() -> None:
    async def scenario() -> None:
        harness = CoordinatorHarness()
        one, two = (Consumer(harness, name, subscribed_topic_regex="t.") for name in ("one", "two"))
        for _ in range(3):
            await one.heartbeat()
            await two.heartbeat()
        before = (one.epoch, one.owned), (two.epoch, two.owned)
        one.harness = two.harness = harness.restart()
        await two.heartbeat(subscribed_topic_regex=None)
        await one.heartbeat(subscribed_topic_regex=None)
        assert ((one.epoch, one.owned), (two.epoch, two.owned)) == before
        assert sum(map(len, [*one.owned.values(), *two.owned.values()])) == 6
        one.harness.close()

    run(scenario())
