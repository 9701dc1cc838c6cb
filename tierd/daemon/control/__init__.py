"""The handlers of the control socket, through which commands reach a running daemon."""
