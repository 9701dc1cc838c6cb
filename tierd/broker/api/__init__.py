"""Request dispatch, and the handlers of the metadata and admin APIs."""
