"""Handles client requests: checks writes before consensus, and answers reads and watches."""
