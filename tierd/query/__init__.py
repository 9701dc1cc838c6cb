"""Selects, decodes and exports the records of an archive, without a broker."""
