"""Topic creation, deletion and configuration; internal topics; the read-only topics of archive and watch mode."""
