"""Compares DWCP with etcd and CometBFT on one machine, in rounds: `python -m compare`.

systems.py   starts each of them, and knows its processes and how many fsyncs it made
loads.py     loads one of them with N clients for a fixed time
callers.py   client processes, each with one operation at a time
marks.py     our targets, compared with the measurements
page.py      figures to JSON, a picture and docs/reference/performance.md
__main__.py  the rounds
"""
