"""When a host has had the mishaps that may end a producer, and whether its daemon has recovered from them."""

from contextlib import contextmanager

from simulation.kernel import kernel


class MishapLog:
    def __init__(self, node):
        self.times_ms = []
        self.last_loss_ms = 0
        """The time of the last mishap that has destroyed records."""
        self._node = node
        self._recovered = 0
        self._is_in_progress = False

    def add(self):
        self.times_ms.append(kernel.now_ms)

    def add_loss(self):
        self.add()
        self.last_loss_ms = kernel.now_ms

    @contextmanager
    def lasting(self):
        self.add()
        self._is_in_progress = True
        yield
        self._is_in_progress = False

    def count_recovered(self):
        """A daemon has recovered once it has compared all of its disks with the bucket, which its claim shows."""
        node, count = self._node, len(self.times_ms)
        if self._recovered < count and node.is_ready and not node.unmounted and not self._is_in_progress:
            _, status = node.command("status")
            if status and status["claim"] == "held":
                self._recovered = count
        return self._recovered
