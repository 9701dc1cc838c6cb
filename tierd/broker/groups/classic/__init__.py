"""State and rules of classic groups, which rebalance through JoinGroup and SyncGroup."""
