"""Runs one case in a temporary directory.

    python run.py MODULE.CASE ATOLL FREE_PORT FREE_PORT FREE_PORT FREE_PORT [POSTGRESQL_URL]
"""
import importlib
import os
import sys
import tempfile

from authority import create_certificates
from servers import Atoll, PostgreSql

module, case = sys.argv[1].split(".")
ports = [int(port) for port in sys.argv[3:7]]
with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    create_certificates()
    server = PostgreSql(sys.argv[7]) if len(sys.argv) > 7 else Atoll(sys.argv[2], ports)
    try:
        getattr(importlib.import_module(module), case)(server)
    finally:
        server.stop()
