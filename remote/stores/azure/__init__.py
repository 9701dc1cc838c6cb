"""The Azure Blob Storage backend of `ObjectStore`. It needs the extra `azure`, so import it lazily."""
