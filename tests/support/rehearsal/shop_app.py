"""The example shop, unchanged, with a readiness check and with errors that name their cause."""

from wsgi import app

import dwcp

app.get("/ready")(lambda: "")
app.register_error_handler(dwcp.DWCPError, lambda error: (repr(error), 503))
