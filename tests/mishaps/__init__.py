"""Damages every kind of file of an installation, and judges the outcome by a ledger. See "Mishaps" in CONTRIBUTING.md.

| Module | Job |
|---|---|
| `table` | The kinds of file, the mishaps of each, and the cases that leave no trace |
| `damage` | The mishaps |
| `installation`, `*_installation` | The host and bucket that each case starts from, and their clients |
| `procedure` | The steps of a case |
| `ledger`, `judge` | What was acknowledged, and the rules. They import nothing of tierd |

The real daemon and commands run on the simulation's virtual time, with real files and a `file:` bucket.
Run it with `PYTHONPATH=tests python -m mishaps --help`.
"""
