"""Parses durations, and puts errors, audit rows and changes of a policy into words."""
