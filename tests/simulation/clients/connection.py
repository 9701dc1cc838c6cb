"""Repeats requests to a daemon that may crash at any time."""

from simulation.kernel import Violation, kernel

_ATTEMPTS = 40


class Connection:
    """*supervise* starts the daemon if it is not running."""

    def __init__(self, node, supervise):
        self.node = node
        self._supervise = supervise

    def call(self, request, *arguments, **options):
        """Call a function that takes the node, such as those of `kafka_client`, until it raises no OSError."""
        for attempt in range(_ATTEMPTS):
            self._supervise()
            try:
                return request(self.node, *arguments, **options)
            except OSError as error:
                failure = error
                kernel.sleep(0.05 * attempt)
        raise Violation(f"3: {request.__name__}{arguments} keeps failing: {failure!r}")
