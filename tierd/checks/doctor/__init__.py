"""The checks of `tierd doctor`. They never lock, claim or migrate anything, so a daemon may run or start meanwhile."""
