//! Compares random schedules of concurrent sessions on Atoll and on PostgreSQL.
