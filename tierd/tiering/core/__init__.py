"""What all components of the tierer share: the context, fencing, the upload and retention policy, and failure
reporting."""
