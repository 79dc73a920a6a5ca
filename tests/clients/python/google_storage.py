"""A stand-in for Google Cloud Storage, with the one bucket `tidelog` in the working directory.

usage: google_storage.py PORT

It serves the requests of the XML API that Tidelog sends, and the JSON API's batch of deletes. As in
Google's store, only x-goog-if-generation-match makes a write conditional. It accepts the tokens that
key.pem has signed, and its listings have small pages. The files `locked` and `throttled` may have a
pattern of keys: those are under a retention policy, or their first delete is throttled.
"""

import base64
import email
import functools
import re
import subprocess
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote, urlsplit
from xml.sax.saxutils import escape

BUCKET = "tidelog"
OBJECTS = Path("objects")
PAGE_KEYS = 20
BATCH_KEYS_MAX = 100
LOCK = threading.Lock()
THROTTLED: set[Path] = set()

Response = tuple[int, bytes, dict[str, str]]


def file_of(key: str) -> Path:
    return OBJECTS / quote(key, safe="")


def has_rule(name: str, file: Path) -> bool:
    rule = Path(name)
    return rule.exists() and file.exists() and bool(re.search(rule.read_text(), unquote(file.name)))


def error(status: int, code: str) -> Response:
    return status, f"<?xml version='1.0'?><Error><Code>{code}</Code></Error>".encode(), {}


@functools.cache
def is_signed(token: str) -> bool:
    signed, _, signature = token.rpartition(".")
    with tempfile.NamedTemporaryFile() as file:
        file.write(base64.urlsafe_b64decode(signature + "=="))
        file.flush()
        verify = ["openssl", "dgst", "-sha256", "-prverify", "key.pem", "-signature", file.name]
        done = subprocess.run(verify, input=signed.encode(), capture_output=True, check=False)
    return done.returncode == 0


def listing(query: dict[str, str]) -> Response:
    prefix, entries = query.get("prefix", ""), {}
    for file in OBJECTS.iterdir():
        key = unquote(file.name)
        name, slash, _ = key.removeprefix(prefix).partition(query["delimiter"])
        if key.startswith(prefix) and prefix + name + slash > query.get("continuation-token", ""):
            entries[prefix + name + slash] = (
                f"<CommonPrefixes><Prefix>{escape(prefix + name)}/</Prefix></CommonPrefixes>"
                if slash
                else f"<Contents><Key>{escape(key)}</Key><Size>{file.stat().st_size}</Size>"
                "<LastModified>2026-12-01T00:00:00.000Z</LastModified></Contents>"
            )
    page = sorted(entries)[:PAGE_KEYS]
    end = "<IsTruncated>false</IsTruncated>"
    if len(entries) > len(page):
        end = f"<NextContinuationToken>{escape(page[-1])}</NextContinuationToken>"
        end += "<IsTruncated>true</IsTruncated>"
    # Objects come before folders.
    body = "".join(sorted((entries[key] for key in page), key=lambda it: it.startswith("<Com")))
    return 200, f"<ListBucketResult>{end}{body}</ListBucketResult>".encode(), {}


def read(file: Path, wanted: str | None) -> Response:
    if not file.exists():
        return error(404, "NoSuchKey")
    content = file.read_bytes()
    if not wanted:
        return 200, content, {}
    first, last = map(int, wanted.removeprefix("bytes=").split("-"))
    if first >= len(content):
        return error(416, "InvalidRange")
    last = min(last, len(content) - 1)
    return 206, content[first : last + 1], {"Content-Range": f"bytes {first}-{last}/{len(content)}"}


def delete(file: Path) -> tuple[str, str]:
    if has_rule("locked", file):
        return "403 Forbidden", '{"error": {"errors": [{"reason": "retentionPolicyNotMet"}]}}'
    if has_rule("throttled", file) and file not in THROTTLED:
        THROTTLED.add(file)
        return "429 Too Many Requests", ""
    status = "204 No Content" if file.exists() else "404 Not Found"
    file.unlink(missing_ok=True)
    return status, ""


def delete_batch(content_type: str, body: bytes) -> Response:
    parts = list(email.message_from_bytes(f"Content-Type: {content_type}\n\n".encode() + body).walk())
    if len(parts[1:]) > BATCH_KEYS_MAX:
        return 400, b"", {}
    response = ""
    for part in parts[1:]:
        request = re.match(f"DELETE /storage/v1/b/{BUCKET}/o/(\\S+)", str(part.get_payload()))
        assert request, part
        status, text = delete(file_of(unquote(request[1])))
        response += "--end\r\nContent-Type: application/http\r\n"
        response += f"Content-ID: <response-{part['Content-ID'][1:]}\r\n\r\n"
        response += f"HTTP/1.1 {status}\r\nContent-Length: {len(text)}\r\n\r\n{text}\r\n"
    return 200, f"{response}--end--\r\n".encode(), {"Content-Type": "multipart/mixed; boundary=end"}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def serve(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            return  # the node was killed
        with LOCK:
            status, content, headers = self.respond(body)
        self.send_response(status)
        headers |= {"ETag": '"1"', "Last-Modified": "Tue, 01 Dec 2026 00:00:00 GMT"}
        for name, value in {**headers, "Content-Length": str(len(content))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PUT = serve

    def respond(self, body: bytes) -> Response:
        if not is_signed(self.headers.get("Authorization", "").removeprefix("Bearer ")):
            return error(401, "AuthenticationRequired")
        if self.path == "/batch/storage/v1":
            return delete_batch(self.headers["Content-Type"], body)
        url = urlsplit(self.path)
        bucket, _, key = unquote(url.path[1:]).partition("/")
        if bucket != BUCKET:
            return error(404, "NoSuchBucket")
        if not key:
            return listing(dict(parse_qsl(url.query)))
        if self.command == "GET":
            return read(file_of(key), self.headers["Range"])
        return self.write(file_of(key), body)

    def write(self, file: Path, body: bytes) -> Response:
        if self.headers["x-goog-if-generation-match"] == "0" and file.exists():
            return error(412, "PreconditionFailed")
        if has_rule("locked", file):
            return error(403, "RetentionPolicyNotMet")
        result = b""
        if source := self.headers["x-goog-copy-source"]:
            original = file_of(unquote(source).removeprefix(f"{BUCKET}/"))
            if not original.exists():
                return error(404, "NoSuchKey")
            body, result = original.read_bytes(), b"<CopyObjectResult></CopyObjectResult>"
        Path("upload").write_bytes(body)
        Path("upload").rename(file)
        return 200, result, {}

    def log_message(self, format: str, *args: object) -> None:
        pass


if __name__ == "__main__":
    OBJECTS.mkdir(exist_ok=True)
    ThreadingHTTPServer.request_queue_size = 256
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
