from itertools import islice

from tierd.base.retry import Backoff


def test_delay_doubles_up_to_the_maximum():
    backoff = Backoff(100, 500)
    assert [backoff.delay_ms(failures) for failures in range(1, 6)] == [100, 200, 400, 500, 500]
    assert list(islice(backoff.delays_s(), 5)) == [0.1, 0.2, 0.4, 0.5, 0.5]


def test_delay_stays_at_the_maximum_after_very_many_failures():
    assert Backoff(1, 30_000).delay_ms(10**15) == 30_000
