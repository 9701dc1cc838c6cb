"""The bucket side of `tierd erase`: finds a topic's objects, and deletes them with all their versions."""
