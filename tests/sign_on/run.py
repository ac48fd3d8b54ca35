"""Runs one case against a new server, whose superuser has no password.

    python run.py MODULE.CASE LOG SQL_PORT HTTP_PORT FREE_PORT...
"""
import importlib
import os
import sys
import tempfile

from clients import Atoll
from servers import create_certificates

module, case = sys.argv[1].split(".")
sql_port, http_port, *ports = map(int, sys.argv[3:])
atoll = Atoll(sql_port, http_port, sys.argv[2])
with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    create_certificates()
    getattr(importlib.import_module(module), case)(atoll, ports)
