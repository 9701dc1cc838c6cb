"""Runs `tierd serve --mode mirror` as a separate process."""

from dataclasses import dataclass, replace

from kit.servers.daemon import Daemon

QUICK = ("mirror.refresh.interval.ms=200", "remote.head.interval.ms=200", "offsets.topic.num.partitions=1")


@dataclass
class MirrorDaemon(Daemon):
    """A mirror of the cluster at `bootstrap`, which checks it often. `extra` can override that."""

    bootstrap: str = ""

    def command(self) -> list[str]:
        words = super().command()
        at = words.index("serve") + 1
        quick = [word for setting in QUICK for word in ("--set", setting)]
        return [*words[:at], "--mode", "mirror", "--bootstrap", self.bootstrap, *quick, *words[at:]]

    def promoted(self, *extra: str) -> MirrorDaemon:
        """The same command line with `--promote`, not started."""
        return replace(self, extra=[*self.extra, "--promote", *extra])
