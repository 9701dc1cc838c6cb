"""The types that the broker's process and the tierer exchange. They import none of the tierer's jobs."""
