"""What consumer groups have committed, and access rules, to the bucket and back: by way of the tierer."""

from tierd.remote.access import AccessFile, parse_access
from tierd.remote.groups import GroupFile, parse_groups
from tierd.remote.keys import Series
from tierd.remote.view import Claim
from tierd.tiering import messages as m
from tierd.tiering.link import TierLink


class KeptFiles:
    """The broker's GroupsTier and AccessTier. Loop thread only. Raises RemoteUnavailable."""

    def __init__(self, link: TierLink) -> None:
        self._link = link

    @property
    def claim(self) -> Claim:
        return self._link.claim

    async def keep_groups(self, raw: bytes) -> None:
        """Write a group file."""
        await self._keep(Series.GROUPS, raw)

    async def newest_groups(self) -> GroupFile | None:
        """The newest one in the bucket that is whole; None when there is none."""
        raw = await self._newest(Series.GROUPS)
        return None if raw is None else parse_groups(raw, "the newest group file")

    async def keep_access(self, raw: bytes) -> None:
        """Write an access file."""
        await self._keep(Series.ACCESS, raw)

    async def newest_access(self) -> AccessFile | None:
        """The newest one in the bucket; None when there is none. Raises CorruptFile, too."""
        raw = await self._newest(Series.ACCESS)
        return None if raw is None else parse_access(raw, "the newest access file")

    async def _keep(self, series: Series, raw: bytes) -> None:
        await self._link.call(m.WriteBackup(series, raw))

    async def _newest(self, series: Series) -> bytes | None:
        return await self._link.call(m.ReadBackup(series))
