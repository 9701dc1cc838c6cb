"""The claim that both processes assume until the tierer has opened the bucket."""

from tierd.remote.status.views import Claim, ClaimState

UNCLAIMED = Claim(state=ClaimState.PENDING, epoch=0, detail="not opened yet")
