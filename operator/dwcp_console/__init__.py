"""The web console, which shows a cluster in the browser. A gateway serves it under /console.

    overview.py   pure: turns reports into the overview that the page draws
    timeline.py   pure: the events, from the chain of epochs and from the overviews
    history.py    pure: a day of figures for the charts
    maintenance.py the messages about backups and certificates
    monitor.py    polls the members, and updates the connected browsers
    keys.py       browses, edits and watches keys, with the rights of the signed-in user
    authors.py    who changed a key and when, from the audit trail
    documents.py  documents that several browser windows edit together
    users.py      who is signed in; clients, users and roles with their rights
    evidence.py   proofs that members lied, for the browser to check
    actions.py    the messages for changes of the cluster
    site.py       what differs between a gateway and Kubernetes
    guard.py      keeps other web sites' pages out
    server.py     the routes
    standalone.py the console without a gateway, on Kubernetes

`static` holds the page itself: `make console` builds it from operator/console/src.
"""
