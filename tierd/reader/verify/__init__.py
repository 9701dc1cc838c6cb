"""`tierd verify`: checks that a bucket is complete and intact. It only reads the bucket and needs no daemon."""
