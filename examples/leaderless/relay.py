"""The network between the example's nodes, which can be cut without privileges: relay.py FILE LISTEN:TARGET...

Passes on what comes to each port LISTEN to its port TARGET, all on 127.0.0.1. While FILE holds a node's process id and its TARGET, nothing gets to that node or
away from it. As in a network that is cut, nobody is told: bytes wait, and arrive when it is mended.
"""

import asyncio
import contextlib
import os
import sys
from pathlib import Path

HOST = "127.0.0.1"


class Network:
    def __init__(self, file):
        self.file = file
        self.port = None  # of the node that is cut off
        self.sockets = set()  # its own

    def look(self):
        try:
            process, port = self.file.read_text().split()
            descriptors = list(Path(f"/proc/{process}/fd").iterdir())
        except (OSError, ValueError):
            self.port, self.sockets = None, set()
            return
        self.port = int(port)
        for descriptor in descriptors:
            with contextlib.suppress(OSError):  # closed meanwhile
                self.sockets.add(os.readlink(descriptor))

    async def join(self, target, reader, writer):
        caller = socket_of(writer.get_extra_info("peername")[1], writer.get_extra_info("sockname")[1])
        self.look()  # The caller's socket is new.

        async def passage():
            while self.port == target or caller in self.sockets:
                await asyncio.sleep(0.05)

        async def carry(source, sink):
            with contextlib.closing(sink):
                with contextlib.suppress(OSError):
                    while data := await source.read(1 << 16):
                        await passage()
                        sink.write(data)
                        await sink.drain()
                await passage()

        with contextlib.closing(writer), contextlib.suppress(OSError):
            await passage()
            answers, questions = await asyncio.open_connection(HOST, target)
            await asyncio.gather(carry(reader, questions), carry(answers, writer))


def socket_of(source, destination):
    """What the socket between two ports is called among the descriptors of its process."""
    for line in Path("/proc/net/tcp").read_text().splitlines():
        fields = line.split()
        if fields[1].endswith(f":{source:04X}") and fields[2].endswith(f":{destination:04X}") and fields[9] != "0":
            return f"socket:[{fields[9]}]"
    return None


async def main(file, *ways):
    network = Network(Path(file))
    for way in ways:
        listen, target = map(int, way.split(":"))
        await asyncio.start_server(lambda *ends, target=target: network.join(target, *ends), HOST, listen)
    while True:
        network.look()
        await asyncio.sleep(0.05)


asyncio.run(main(*sys.argv[1:]))
