"""The state of the claim that the broker and the tierer assume until the tierer has opened the bucket.

It is pending, so that nothing is uploaded, evicted or deleted before then. `tiering/core/ownership.py` has the rule.
"""

from tierd.remote.status.views import Claim, ClaimState

UNCLAIMED = Claim(state=ClaimState.PENDING, epoch=0, detail="not opened yet")
