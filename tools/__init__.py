"""Programs for maintainers. The Makefile runs them; they are not part of the wheel."""
