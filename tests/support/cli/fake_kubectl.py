"""Stands in for `kubectl get` and `kubectl proxy`. The file in $ANSWERS says what they answer.

It maps "METHOD LAST-PART-OF-THE-PATH" to a list of [status, body]; the last one repeats. Each
command line and request is added to the file $ANSWERS.log. The server's clock stands still.
"""

import json
import os
import socketserver
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import urlsplit


def main() -> None:
    file = Path(os.environ["ANSWERS"])
    answers = json.loads(file.read_text())

    def log(*entry: object) -> None:
        with file.with_suffix(".log").open("a") as out:
            print(json.dumps(entry), file=out)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            log(self.command, self.path, json.loads(body or "null"))
            last_part = Path(urlsplit(self.path).path).name
            queued = answers[f"{self.command} {last_part}"]
            status, answer = queued.pop(0) if len(queued) > 1 else queued[0]
            self.send_response_only(status)
            self.send_header("Date", "Wed, 01 Jan 2020 12:00:00 GMT")
            self.end_headers()
            self.wfile.write((answer if isinstance(answer, str) else json.dumps(answer)).encode())

        do_PATCH = do_POST = do_GET  # noqa: N815

    log("kubectl", sys.argv[1:], os.getpid())
    if "proxy" not in sys.argv:
        status, answer = answers["get"][0]
        if status:
            sys.exit(answer)
        print(json.dumps(answer))
        return
    option = next(word for word in sys.argv if word.startswith("--unix-socket="))
    path = option.removeprefix("--unix-socket=")
    with socketserver.UnixStreamServer(path, Handler) as server:
        print("Starting to serve", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main()
