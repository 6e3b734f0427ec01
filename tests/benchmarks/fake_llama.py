"""Stands in for llama.cpp's server and RPC server, so that ``meshmoe bench http`` runs without them."""

import json
import socket
import sys
from http.server import BaseHTTPRequestHandler
from socketserver import BaseRequestHandler, TCPServer, ThreadingTCPServer


class Completions(BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer({"status": "ok"})

    def do_POST(self):
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.answer({"usage": {"completion_tokens": asked["max_tokens"]}})

    def answer(self, body):
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(body).encode())


def main():
    values = dict(zip(sys.argv, sys.argv[1:], strict=False))
    if "--help" in sys.argv:
        sys.exit("--no-repack")
    print(*sys.argv[1:], flush=True)
    TCPServer.allow_reuse_address = True
    for address in filter(None, values.get("--rpc", "").split(",")):
        host, port = address.split(":")
        socket.create_connection((host, int(port)), 10).close()
    handler = Completions if "-m" in values else BaseRequestHandler
    ThreadingTCPServer((values["--host"], int(values["--port"])), handler).serve_forever()


if __name__ == "__main__":
    main()
