"""Serves consumers from the bucket: downloads ranges of segments, validates and caches them, and reads ahead."""
