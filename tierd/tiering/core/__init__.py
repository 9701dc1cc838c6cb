"""What the tierer's components share: the context, fencing, the upload and retention policies, and failure reports."""
