"""Tests SASL and transactions with a fake broker, because librdkafka's mock cluster lacks them. Usage: broker_test.py
PORT_OF_ATOLL_SQL"""
import io
import socketserver
import sys
import threading
import time
from struct import calcsize, pack, unpack

import psycopg

FETCH, OFFSETS, METADATA, HANDSHAKE, VERSIONS, AUTHENTICATE = 1, 2, 3, 17, 18, 36
# Produce (0) is never requested, but librdkafka enables record batch format 2 only if it is advertised.
APIS = [(0, 3, 3), (FETCH, 4, 4), (OFFSETS, 2, 2), (METADATA, 1, 1), (HANDSHAKE, 0, 1), (VERSIONS, 0, 3), (AUTHENTICATE, 0, 0)]
# The single partition: one batch per offset, (producer, first, last) of each aborted transaction, and the first offset
# of each open transaction.
log, aborted, undecided, lock = [], [], {}, threading.RLock()

def string(text): return pack(">h", len(text)) + text
def array(items): return pack(">i", len(items)) + b"".join(items)
def short(data): return bytes([2 * len(data)]) + data  # The length is a one-byte varint, so at most 63.

def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF

def append(key, value, flags=0, producer=-1, ms=1_700_000_000_000):
    body = pack(">hiqqqhii", flags, 0, ms, ms, producer, 0, -1, 1) + short(bytes(3) + short(key) + short(value) + b"\0")
    log.append(pack(">qiibI", len(log), len(body) + 9, 0, 2, crc32c(body)) + body)

def send(n, producer=None):
    with lock:
        if producer:
            undecided.setdefault(producer, len(log))
        append(b"", b'{"n": %d}' % n, 0x10 if producer else 0, producer or -1)

def end(producer, commit):
    with lock:
        first = undecided.pop(producer)
        if not commit:
            aborted.append((producer, first, len(log)))
        append(pack(">hh", 0, commit), bytes(6), 0x30, producer)

class Broker(socketserver.StreamRequestHandler):
    known = False

    def take(self, form): return unpack(form, self.body.read(calcsize(form)))
    def text(self): return self.body.read(*self.take(">h"))

    def handle(self):
        try:
            while size := self.rfile.read(4):
                self.body = io.BytesIO(self.rfile.read(*unpack(">i", size)))
                (api, _, number), _ = self.take(">hhi"), self.text()
                if not self.known and api not in (VERSIONS, HANDSHAKE, AUTHENTICATE):
                    return
                time.sleep(0.02 if api == FETCH else 0)
                with lock:
                    response = self.respond(api)
                self.wfile.write(pack(">ii", len(response) + 4, number) + response)
        except ConnectionError:
            pass

    def respond(self, api):
        stable, node = min(undecided.values(), default=len(log)), pack(">i", 1)
        if api == VERSIONS:
            return pack(">hb", 0, len(APIS) + 1) + b"".join(pack(">hhhx", *one) for one in APIS) + bytes(5)
        if api == HANDSHAKE:
            return bytes(2) + array([string(b"PLAIN")])
        if api == AUTHENTICATE:
            self.known = self.body.read()[4:] == b"\0ann\0right@secret"
            return (pack(">hh", 0, -1) if self.known else pack(">h", 58) + string(b"Invalid username or password")) + bytes(4)
        if api == METADATA:
            partitions = array([bytes(6) + node + 2 * array([node])])
            topics = [bytes(2) + string(self.text()) + b"\0" + partitions for _ in range(*self.take(">i"))]
            return array([node + string(b"127.0.0.1") + pack(">ih", self.server.server_address[1], -1)]) + node + array(topics)
        (committed,), topic, (at,) = self.take({OFFSETS: ">4xb4x", FETCH: ">16xb4x"}[api]), self.text(), self.take(">8xq")
        limit = stable if committed else len(log)
        if api == OFFSETS:
            found = pack(">qq", -1, 0 if at == -2 else limit)
        else:
            batches = b"".join(log[at:limit][:3])  # Few, so that transactions span fetches.
            undone = [pack(">qq", producer, first) for producer, first, last in aborted if committed and last >= at > first - 3]
            found = pack(">qq", len(log), stable) + array(undone) + pack(">i", len(batches)) + batches
        return bytes(4) + array([string(topic) + array([bytes(6) + found])])

def serve():
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Broker)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_address[1]}"

def main(db, address):
    def column(sql): return [row[0] for row in db.execute(sql)]
    def log_in(password): db.execute(f"ALTER SITE fake OPTIONS (SET url 'kafka://ann:{password}@{address}')")

    def wait_until(sql, expected):
        deadline = time.monotonic() + 30
        while (found := column(sql)) != expected:
            assert time.monotonic() < deadline, (sql, found, expected)
            time.sleep(0.1)

    def expect_consumed(numbers, offset):
        wait_until("SELECT next_offset FROM atoll.waiting_faked", [offset])
        wait_until("SELECT waiting = 0 AND rejected = 0 AND last_error IS NULL FROM atoll.consumers WHERE name = 'faked'", [True])
        for table in "fake_events", "fake_rows":
            assert (found := column(f"SELECT n FROM {table} ORDER BY n")) == numbers, (table, found)

    db.execute(f"CREATE SITE fake ENGINE kafka OPTIONS (url 'kafka://ann:right%40secret@{address}')")
    db.execute("CREATE TOPIC fake_events (n int) TABLESPACE fake")
    db.execute("CREATE TABLE fake_rows (n int)")
    # Negative numbers are aborted: between other producers' records, by a producer that later commits, and at the end
    # of the log.
    send(1), send(-1, 7), send(2, 8), send(-2, 7), end(7, False), end(8, True)
    send(3, 7), end(7, True), send(-3, 8), end(8, False)
    db.execute("CREATE CONSUMER faked ON fake_events AS INSERT INTO fake_rows SELECT n FROM fake_events")
    expect_consumed([1, 2, 3], 10)
    # An open transaction blocks the records after it.
    send(-4, 7), send(4)
    expect_consumed([1, 2, 3], 10)
    end(7, False)
    expect_consumed([1, 2, 3, 4], 13)
    # A wrong password is reported without being echoed, and no events are lost.
    log_in("wrong-secret")
    try:
        db.execute("INSERT INTO fake_events (n) VALUES (0)")
        raise AssertionError("a wrong password was taken")
    except psycopg.errors.InvalidPassword as error:
        assert "Invalid username or password" in str(error) and "secret" not in str(error), error
    wait_until("SELECT last_error ~ 'Invalid username' AND last_error !~ 'secret' FROM atoll.consumers WHERE name = 'faked'", [True])
    send(5)
    log_in("right%40secret")
    expect_consumed([1, 2, 3, 4, 5], 14)
    for made in "CONSUMER faked", "TOPIC fake_events", "TABLE fake_rows", "SITE fake":
        db.execute(f"DROP {made}")
    print("ok")

if __name__ == "__main__":
    main(psycopg.connect(host="127.0.0.1", port=sys.argv[1], user="atoll", dbname="atoll", autocommit=True), serve())
