"""Runs with forged answers and false accusations (docs/design/answers.md)."""
