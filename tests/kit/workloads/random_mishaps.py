"""Mishaps of a host whose clients keep running at the same address.

Each recovery uses only the flags that the manual gives, or the command that a refusal prints. The next mishap waits
until every client has made progress. A seed fixes the mishaps and their variants, but not the timing.
"""

import os
import re
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from broker.client import Client
from kit.checkers.client_histories import (
    FINAL_READER,
    GROUP_AHEAD,
    KEPT_TAIL,
    OPERATOR,
    Anomaly,
    find_anomalies,
    has_progressed,
)
from kit.checkers.compressed_objects import expand
from kit.clients import recording_clients, transactions
from kit.clients.history_file import HistoryFile, now_ms
from kit.fault_injection.s3_fault_plan import Fault, FaultPlan, RequestInfo, always
from kit.fault_injection.s3_proxy import S3FaultProxy
from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import BucketFixture
from kit.ports import free_ports
from kit.servers.host import Host, frozen, replace_with_empty
from tierd.cli.common.control_client import DaemonExited
from tierd.protocol.codes import ApiKey

_OPTIONS = (*transactions.SMALL, "--set", "remote.wal.interval.ms=1000", "--set", "remote.wal.acks.interval.ms=100")
_DURABLE = {"tierd.acks.durability": "bucket"}
_ROLLING = {"tierd.archive.max.age.ms": "5000"}
_TOPICS = {
    "input": (1, _DURABLE),
    "output": (1, _DURABLE),
    "events": (2, _DURABLE),
    "orders": (2, _DURABLE | _ROLLING | {"local.retention.ms": "1000"}),
    "audit": (2, _ROLLING),  # its transactions also write to `orders`, so their commits wait for the bucket
    "metrics": (2, {}),
}
"""The number of partitions and the settings."""
VOLATILE = ("metrics-0", "metrics-1")
_INPUT_RECORDS = 30_000
_WAIT_S = 90
_OUTAGE_S = 4
"""Long enough for every client to reconnect and repeat its request."""
_REST_OF_COMMIT_MARKER = rb"..\xff{4}\0\0\0\x01.\0\0\0\x08\0\0\0\x01"
"""What follows the producer id: any epoch, no sequence number, and one record with the key of a commit."""


class _Stuck(Exception):
    """Ends the mishaps early. The checker finds the stuck client in the histories."""


class MishapRun:
    def __init__(self, root: Path, bucket: BucketFixture, proxy: S3FaultProxy, seed: int) -> None:
        self._root = root
        self._bucket = bucket.via_proxy(proxy.endpoint)
        self._proxy = proxy
        self._random = Random(seed)
        self._name = TcpProxy("127.0.0.1", 0)
        """Stands for the DNS name of the host that serves."""
        self._address = f"127.0.0.1:{self._name.port}"
        self._host_numbers = count()
        self._mishap_numbers = count(1)
        self._host = self._create_host()
        self._operator = HistoryFile(root, OPERATOR)
        self._clients = {name: HistoryFile(root, name) for name in recording_clients.CLIENTS}

    def run(self, mishaps: Iterable[Callable[[MishapRun], None]], volatile=VOLATILE) -> list[Anomaly]:
        """The *volatile* partitions may lose acknowledged records."""
        try:
            self._start()
            self._create_topics()
            with recording_clients.running(self._address, self._root), suppress(_Stuck):
                self._wait_for_clients()
                for mishap in mishaps:
                    if not self._host.has_snapshot or self._random.random() < 0.3:
                        self._host.take_snapshot()
                    mishap(self)
            files = [self._operator, self._read_everything(), *self._clients.values()]
            anomalies = find_anomalies({file.client: file.read() for file in files}, volatile)
            if not anomalies:
                self._host.run_command("verify", "--deep")
            return anomalies
        finally:
            self._host.kill()
            self._name.close()

    # --- mishaps -----------------------------------------------------------------------------------------------------
    def kill_daemon(self) -> None:
        self._crash("a kill", may_fence=False)
        self._serve()

    def cut_power(self) -> None:
        self._crash("a power failure", may_fence=False)
        assert self._host.lose_page_cache() > 0
        self._serve()
        status = self._host.status()
        assert not status["unverified"]
        assert "power failure" not in str(status["warnings"])

    def kill_tierer(self) -> None:
        self._announce("a kill of the tierer", may_fence=False)
        (pid,) = self._host.tierer_pids()
        os.kill(pid, signal.SIGKILL)
        self._wait_for_clients()

    def lose_responses(self) -> None:
        self._announce("lost responses", may_fence=False)
        plan = FaultPlan(0, 0.5, max_faults=4, weights={Fault.LOST: 1}, only=lambda request: request.method == "PUT")
        self._proxy.plan = plan
        daemon_ops.until("the responses are lost", lambda: plan.exhausted)
        self._wait_for_clients()

    def lose_host(self) -> None:
        self._crash("a lost host")
        self._recover_on_new_host()

    def lose_host_before_response(self) -> None:
        """The bucket has stored a commit, but the host never learns that."""
        self._announce("a lost host that awaits a response")
        self._crash_during_commit("librdkafka-transactional", is_stored=True)
        self._recover_on_new_host()

    def lose_one_disk(self) -> None:
        disk = self._random.choice(self._host.disks)
        self._crash(f"the loss of {disk.name}")
        replace_with_empty(disk)
        self._serve("--lost", str(disk))

    def lose_all_disks(self) -> None:
        self._crash("the loss of all disks")
        self._serve(*self._maybe_omit(*self._empty_disks()))

    def lose_all_disks_without_bucket(self) -> None:
        self._crash("the loss of all disks, and a start without the bucket")
        self._serve_without_bucket(*self._empty_disks())

    def lose_state(self) -> None:
        self._crash("a lost state directory", may_fence=False)
        shutil.rmtree(self._host.state)
        self._serve()

    def roll_back(self) -> None:
        """The snapshot may be from before earlier mishaps of this host."""
        in_place = self._random.random() < 0.7
        self._wait_for_clients()
        self._crash("an old snapshot" if in_place else "an old backup")
        self._host.roll_back(in_place=in_place)
        self._serve(*() if in_place else self._maybe_omit("--take-over"))

    def roll_back_without_bucket(self) -> None:
        self._wait_for_clients()
        self._crash("an old snapshot, and a start without the bucket")
        self._host.roll_back(in_place=True)
        self._serve_without_bucket()

    def pause_host(self) -> None:
        """The old host continues after the takeover, and the clients are still connected to it."""
        self._announce("a paused host")
        paused = self._host
        try:
            with frozen(paused):
                self._host = self._create_host()
                self._start("--recover", "--take-over")
            self._continue()
        finally:
            paused.kill()

    def fail_back(self) -> None:
        first = self._host
        self.lose_host()
        if self._random.random() < 0.5:
            self._crash("a failback")
        else:
            self._announce("a planned failback")
            assert self._host.stop() == 0
        self._host = first
        self._serve(*self._maybe_omit("--take-over"))

    # --- their steps -------------------------------------------------------------------------------------------------
    def _announce(self, what: str, *, may_fence: bool = True) -> None:
        detail = f"mishap {next(self._mishap_numbers)}, {what}"
        print(detail, "on", self._host.data.parent, flush=True)
        self._operator.record("mishap", detail=detail, may_fence=may_fence)

    def _crash(self, what: str, *, may_fence: bool = True) -> None:
        self._announce(what, may_fence=may_fence)
        client = self._random.choice([None, None, *recording_clients.TRANSACTIONAL_IDS])
        if client is None:
            self._host.crash()
        else:
            self._crash_during_commit(client, is_stored=self._random.random() < 0.4)

    def _crash_during_commit(self, client: str, *, is_stored: bool) -> None:
        """Crash during the upload of the WAL object with the next COMMIT marker of *client*."""
        marker = re.compile(re.escape(self._find_producer_id(client).to_bytes(8)) + _REST_OF_COMMIT_MARKER, re.DOTALL)
        is_due = threading.Event()

        def is_held(request: RequestInfo) -> bool:
            has_marker = "/wal/" in request.path and marker.search(expand(request.body)) is not None
            if has_marker:
                is_due.set()
            return has_marker

        if is_stored:
            self._proxy.withholds_response = is_held
        else:
            self._proxy.plan = always([Fault.STALL], only=is_held)
        assert is_due.wait(_WAIT_S), f"{client} does not commit"
        self._host.crash()
        self._proxy.withholds_response = lambda request: False
        self._proxy.plan.stop()

    def _find_producer_id(self, transactional_id: str) -> int:
        host, port = self._address.split(":")
        with Client((host, int(port))) as client:
            response = client.call(ApiKey.DESCRIBE_TRANSACTIONS, 0, transactional_ids=[transactional_id])
        return response.transaction_states[0].producer_id

    def _empty_disks(self) -> list[str]:
        """Return the flags that declare them lost."""
        for disk in self._host.disks:
            replace_with_empty(disk)
        return [word for disk in self._host.disks for word in ("--lost", str(disk))]

    def _maybe_omit(self, *flags: str) -> tuple[str, ...]:
        """Without the manual's flags, the start must be refused with a command that works."""
        return self._random.choice([flags, ()])

    def _create_host(self) -> Host:
        options = (*_OPTIONS, "--set", f"listener.advertised={self._address}")
        address = f"127.0.0.1:{free_ports(1)[0]}"
        return Host(self._root / f"host{next(self._host_numbers)}", address, self._bucket, options)

    def _recover_on_new_host(self) -> None:
        self._host = self._create_host()
        self._serve(*self._maybe_omit("--recover", "--take-over"))

    def _start(self, *flags: str) -> None:
        self._host.serve(*flags)
        host, port = self._host.address.split(":")
        self._name.target = host, int(port)

    def _serve_without_bucket(self, *flags: str) -> None:
        self._proxy.plan = always([Fault.RESET])
        self._start(*flags)
        time.sleep(_OUTAGE_S)
        self._proxy.plan.stop()
        daemon_ops.until("the partitions are served", self._is_serving, timeout_s=_WAIT_S)
        self._continue()

    def _is_serving(self) -> bool:
        """The daemon repeats its startup if the bucket has later state, and has no status meanwhile."""
        with suppress(AssertionError, DaemonExited):
            status = self._host.status()
            return status["claim"] == "held" and all(row["kind"] != "waiting" for row in status["problems"])
        return False

    def _serve(self, *flags: str) -> None:
        self._start(*flags)
        self._continue()

    def _continue(self) -> None:
        reports = [row for row in self._host.status()["unverified"] if row["reason"] in (KEPT_TAIL, GROUP_AHEAD)]
        for row in reports:
            self._operator.record(
                "reported",
                partition=f"{row['topic']}-{row['partition']}",
                offset=row["start"],
                count=row["stop"] - row["start"],
                groups=row.get("groups", []),
                detail=row["reason"],
            )
        for topic in {row["topic"] for row in reports}:
            self._host.run_command("gaps", "acknowledge", topic, "--why", "recorded")
        self._wait_for_clients()

    def _wait_for_clients(self) -> None:
        self._operator.record("ready")
        ready_ms = now_ms()
        for name, history in self._clients.items():
            try:
                daemon_ops.until(name, lambda file=history: has_progressed(file.read(), ready_ms), timeout_s=_WAIT_S)
            except AssertionError as timeout:
                self._announce("the end of the wait")
                raise _Stuck from timeout

    # --- before and after --------------------------------------------------------------------------------------------
    def _create_topics(self) -> None:
        settings = {"bootstrap.servers": self._address}
        admin = AdminClient(settings)
        topics = [NewTopic(name, partitions, 1, config=config) for name, (partitions, config) in _TOPICS.items()]
        for created in admin.create_topics(topics).values():
            created.result(_WAIT_S)
        producer = Producer(settings | {"enable.idempotence": True, "batch.num.messages": 2_000})
        for offset in range(_INPUT_RECORDS):
            producer.produce("input", str(offset).encode())
        assert producer.flush(_WAIT_S) == 0

    def _read_everything(self) -> HistoryFile:
        for name in recording_clients.TRANSACTIONAL_IDS:
            transactions.producer(self._address, name)  # ends the open transaction
        for topic in {row["topic"] for row in self._host.status()["problems"] if row["kind"] == "lost"}:
            self._host.run_command("gaps", "accept", topic, "--why", "lost with a disk")  # excuses nothing
        daemon_ops.copy(self._host, roll=True)  # the last markers become visible
        history = HistoryFile(self._root, FINAL_READER)
        for topic in _TOPICS.keys() - {"input"}:
            for number, offset, value in transactions.read(self._address, topic, partitions=_TOPICS[topic][0]):
                history.record("read", partition=f"{topic}-{number}", offset=offset, value=value.decode())
        return history


MISHAPS = (
    MishapRun.kill_daemon,
    MishapRun.roll_back,
    MishapRun.lose_one_disk,
    MishapRun.lose_responses,
    MishapRun.lose_host_before_response,
    MishapRun.lose_state,
    MishapRun.kill_tierer,
    MishapRun.lose_all_disks,
    MishapRun.fail_back,
)
"""A failback begins with a lost host."""
OUTDATED_LOGS = (MishapRun.roll_back_without_bucket, MishapRun.lose_all_disks_without_bucket, MishapRun.pause_host)
"""Clients reach a daemon whose logs are behind the bucket."""
