"""Recorded logs: they show that an edit has not changed what members compute.

Old and new code execute the same log during an update. So each cluster version has logs in
tests/release/logs, with the hash of the results and the state's digest after each entry. They are
data: a change to the scenarios that wrote them does not change them.

    log.py        the file, and how it is replayed
    recorder.py   builds a log, one request at a time
    scenarios.py  lists the logs. A new seed gives new ones
    images.py     the same for the edits of a document, which need not go through the log
"""
