"""The daemon's side of the commands: handlers for requests on the control socket."""
