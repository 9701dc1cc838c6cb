"""Connects tierd's watch mode to the Kafka model, in place of librdkafka and inotify."""

import re

from watchdog.events import DirCreatedEvent, FileCreatedEvent

from simulation.kafka.admin import AdminClient
from simulation.kernel import kernel
from tierd.kafka_client import admin
from tierd.watch import log_dir_scanner


def connect(cluster, wait, *, has_inotify):
    """The bootstrap address `127.0.0.1:N` stands for broker N. *wait* delays each request and response."""

    def create_client(properties):
        servers = properties["bootstrap.servers"]
        bootstrap = [int(node) for node in re.findall(r"broker-(\d+)", servers)]
        return AdminClient(cluster, int(servers.rpartition(":")[2]), wait, bootstrap)

    admin.AdminClient = create_client
    log_dir_scanner.Observer = lambda: _Observer(cluster if has_inotify else None)


class _Observer:
    """What tierd uses of watchdog's observer."""

    def __init__(self, cluster):
        self._log_dirs = (
            {str(broker.files.path): broker.files for broker in cluster.brokers.values()} if cluster else {}
        )
        self._is_stopped = False

    def schedule(self, handler, log_dir, **_):
        process = kernel.task.process

        def notify(path, is_directory):
            if process.is_alive and not self._is_stopped:
                handler.on_any_event((DirCreatedEvent if is_directory else FileCreatedEvent)(str(path)))

        if log_dir in self._log_dirs:
            self._log_dirs[log_dir].listeners.append(notify)

    def stop(self):
        self._is_stopped = True

    def start(self):
        pass

    def join(self):
        pass
