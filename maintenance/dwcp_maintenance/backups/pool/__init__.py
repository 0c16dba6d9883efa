"""Collects the pieces of several volumes, and puts together what a quorum has certified.

Any volume may be damaged or hostile. So no piece is trusted because of where it came from. Pieces
are looked up by their hashes, beginning with a certificate. A false piece has a hash that nobody
asks for, and cannot displace the true piece from another volume.

    reader.py       gets one volume's pieces, from a directory or from a reader Pod
    contents.py     sorts the pieces, and finds the states from which a backup can start
    log.py          the epoch records, log entries and certificates of all volumes
    states.py       the records of all saved states
    edits.py        the shared documents of all volumes
    trial.py        executes the log, and writes the backup
"""
