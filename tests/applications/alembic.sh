#!/usr/bin/env bash
# Alembic generates two migrations from models, applies them to sharded tables with rows, and reverts them.
source "$(dirname "$0")/common.sh"
install_python alembic 'psycopg[binary]'

alembic init migrations >/dev/null
sed -i "s|^sqlalchemy.url.*|sqlalchemy.url = ${DATABASE_URL/postgresql/postgresql+psycopg}|" alembic.ini
sed -i -e 's/^target_metadata = None/from models import target_metadata/' \
    -e 's/connection=connection,/& include_schemas=True, compare_server_default=True,/' migrations/env.py
cat >models.py <<'PYTHON'
import os
from sqlalchemy import *
from sqlalchemy.dialects.postgresql import JSONB

second = os.environ["VERSION"] == "2"
target_metadata = MetaData()
users = Table(
    "users", target_metadata,
    Column("id", Integer, Identity(), primary_key=True),
    Column("name", Text if second else String(20), nullable=not second, unique=True, comment="The login"),
    Column("state", Enum("new", "active", name="state"), server_default="new"),
)
orders = Table(
    "orders", target_metadata,
    Column("id", BigInteger if second else Integer, primary_key=True),
    Column("user_id", ForeignKey("users.id", ondelete="CASCADE"), index=True),
    Column("total", Numeric(12, 2) if second else Integer),
    Column("created", DateTime(timezone=True), server_default=func.now()),
    schema="shop",
)
if second:
    orders.append_column(Column("details", JSONB, server_default="{}", nullable=False))
    Index("by_details", orders.c.details, postgresql_using="gin")
    Index("by_name", func.lower(users.c.name), unique=True, postgresql_where=users.c.id > 0)
PYTHON

migrate() {
    export VERSION=$1
    alembic revision --autogenerate -m "version $1"
    alembic upgrade head
    alembic check
}

phase create
psql -Xqc 'CREATE SCHEMA shop'
migrate 1
psql -Xqc "INSERT INTO users (name) SELECT 'user' || n FROM generate_series(1, 100) n;
    INSERT INTO shop.orders (user_id, total) SELECT id, 2 FROM users"
phase alter
migrate 2
expect "SELECT sum(total) FROM shop.orders WHERE details = '{}'" 200.00
phase revert
alembic downgrade -1
expect 'SELECT sum(total) FROM shop.orders' 200
alembic downgrade base
