"""Safety rules that `--disable` turns off, each by replacing one function of tierd."""

MUTATIONS = {}
