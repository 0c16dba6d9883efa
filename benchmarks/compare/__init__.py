"""Compares DWCP with etcd and CometBFT on one machine, in rounds: `python -m compare`.

systems.py   starts each of them, and knows its processes and how many fsyncs it made
everyday.py  puts, transactions, gets, leases, a lock and an idle cluster
values.py    puts of larger values, and on a store whose history is full
large.py     lists, progress requests, deletes and lease revokes, beside another client's writes
loads.py     loads one system with N clients for a fixed time
rates.py     the rounds of those loads
callers.py   client processes, each with one operation at a time
regions.py   both stores across seven regions, with the delays of geography.py
targets.py   our targets, compared with the measurements
results.py   the data files in benchmarks/results
page.py      the figures of the pages, from the data files; with regions_page.py and tables.py
__main__.py  the parts, and the command line
"""
