"""The web console, which shows a cluster in the browser.

The console is served under /console by a gateway, the server that offers the etcd API. On
Kubernetes, the console can also run on its own.

    overview.py   turns the members' reports into the overview that the page draws
    timeline.py   lists recent events, such as leader changes
    history.py    keeps a day of measurements for the charts
    maintenance.py the messages about backups and certificates
    monitor.py    polls the members, and updates the connected browsers
    keys.py       browses, edits and watches keys, with the rights of the signed-in user
    authors.py    who changed a key and when, from the audit trail
    documents.py  documents that several browser windows edit together
    users.py      who is signed in; clients, users and roles with their rights
    evidence.py   proofs that members lied, for the browser to check
    actions.py    the messages for actions such as scaling the cluster
    site.py       the interface to the server that hosts the console
    guard.py      blocks requests from other web sites
    server.py     the routes
    standalone.py the console without a gateway, on Kubernetes

`static` holds the page itself: `make console` builds it from operator/console/src.
"""
