"""Stands in for llama.cpp's server and RPC server, so that ``meshmoe bench rivals`` and ``http`` run without them.

In a directory named ``ik``, it stands in for those of ik_llama.cpp, whose server listens only on TCP.
"""

import json
import socket
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import BaseRequestHandler, TCPServer, ThreadingTCPServer, ThreadingUnixStreamServer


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
    is_ik = Path(sys.argv[0]).parent.name == "ik"
    TCPServer.allow_reuse_address = True
    if "--help" in sys.argv:
        sys.exit("--run-time-repack" if is_ik else "--no-repack")
    if values.get("--port") == "0":
        sys.exit("system_info: n_threads = 1 / 2 | CPU : SSE3 = 1 | AVX2 = 1 |")
    if "-m" not in values:
        TCPServer((values["--host"], int(values["--port"])), BaseRequestHandler).serve_forever()
    for address in filter(None, values.get("--rpc", "").split(",")):
        host, port = address.split(":")
        socket.create_connection((host, int(port)), 10).close()
    if "--port" in values:
        ThreadingTCPServer((values["--host"], int(values["--port"])), Completions).serve_forever()
    ThreadingUnixStreamServer(values["--host"], Completions).serve_forever()


if __name__ == "__main__":
    main()
