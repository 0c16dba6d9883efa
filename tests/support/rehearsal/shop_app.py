"""The example shop, unchanged, with a readiness check and with errors that name their cause."""

import os

from shop import client
from wsgi import app

import dwcp

app.get("/ready")(lambda: "")
app.register_error_handler(dwcp.DWCPError, lambda error: (repr(error), 503))
# As the guide says, each worker connects and loads the document before it accepts requests.
os.register_at_fork(after_in_child=lambda: client.doc("sales").synced())
