//! The functions whose result is fixed. Most describe a feature that Atoll lacks, but that clients ask about.

use super::context::Code;
use crate::system::VERSION;
use atoll_model::{Error, ErrorKind};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Datum;

/// The functions `pg_stat_get_…` that count what never happens: vacuuming, and the use of shared buffers or a standby.
#[rustfmt::skip]
const ABSENT_COUNTERS: &[&str] = &[
    "dead_tuples", "ins_since_vacuum", "vacuum_count", "autovacuum_count", "tuples_hot_updated",
    "xact_tuples_hot_updated", "blocks_fetched", "blocks_hit", "xact_blocks_fetched", "xact_blocks_hit",
    "db_blocks_fetched", "db_blocks_hit", "db_blk_read_time", "db_blk_write_time", "db_conflict_all",
    "db_conflict_bufferpin", "db_conflict_lock", "db_conflict_snapshot", "db_conflict_startup_deadlock",
    "db_conflict_tablespace", "bgwriter_buf_written_checkpoints", "bgwriter_buf_written_clean",
    "bgwriter_maxwritten_clean", "bgwriter_requested_checkpoints", "bgwriter_timed_checkpoints", "buf_alloc",
    "buf_fsync_backend", "buf_written_backend", "checkpoint_sync_time", "checkpoint_write_time",
];

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "version" => |_, _| Ok(VERSION.into()),
        "getdatabaseencoding" => |_, _| Ok("UTF8".into()),
        "pg_tablespace_location" => |_, _| Ok("".into()),
        "pg_relation_filenode" => |_, _| Ok(Datum::Oid(0)),
        "pg_is_in_recovery" => |cx, _| Ok(cx.session.is_in_recovery().into()),
        "pg_jit_available" => |_, _| Ok(false.into()),
        // As in PostgreSQL with its default, `track_commit_timestamp = off`.
        "pg_last_committed_xact" | "pg_xact_commit_timestamp" | "pg_xact_commit_timestamp_origin" => |_, _| {
            Err(Error::new(ErrorKind::NotInPrerequisiteState, "could not get commit timestamp data")
                .detail("The configuration parameter \"track_commit_timestamp\" is always off."))
        },
        // As on a primary server of PostgreSQL.
        "pg_last_wal_receive_lsn" | "pg_last_wal_replay_lsn" => |_, _| Ok(Datum::Null),
        "pg_get_wal_replay_pause_state"
        | "pg_is_wal_replay_paused"
        | "pg_wal_replay_pause"
        | "pg_wal_replay_resume" => |cx, call| match call.function.name {
            _ if !cx.session.is_in_recovery() => {
                Err(Error::new(ErrorKind::NotInPrerequisiteState, "recovery is not in progress")
                    .hint("Recovery control functions can only be executed during recovery."))
            }
            "pg_get_wal_replay_pause_state" => Ok("not paused".into()),
            "pg_is_wal_replay_paused" => Ok(false.into()),
            _ => Err(Error::unsupported("pausing a standby is not supported")
                .hint("Run START STANDBY with the option delay.")),
        },
        // Monitoring tools list these directories, which Atoll does not have.
        "pg_ls_tmpdir" | "pg_ls_waldir" => |_, call| Ok(call.records(Vec::new())),
        // No replication origin exists.
        "pg_replication_origin_oid" => |_, _| Ok(Datum::Null),
        "pg_replication_origin_session_is_setup" => |_, _| Ok(false.into()),
        "pg_show_replication_origin_status" => |_, call| Ok(call.records(Vec::new())),
        // A transaction does not cache statistics.
        "pg_stat_clear_snapshot" | "pg_stat_force_next_flush" => |_, _| Ok(Datum::Void),
        // No conversion exists.
        "pg_conversion_is_visible" => |_, _| Ok(Datum::Null),
        // Atoll has no vacuuming, and its storage has no pages.
        "pg_stat_get_last_vacuum_time"
        | "pg_stat_get_last_autovacuum_time"
        | "pg_stat_get_db_checksum_failures"
        | "pg_stat_get_db_checksum_last_failure" => |_, _| Ok(Datum::Null),
        _ if name.strip_prefix("pg_stat_get_").is_some_and(|counter| ABSENT_COUNTERS.contains(&counter)) => {
            |_, call| Ok(if call.function.result == TypeId::FLOAT8 { Datum::Float8(0.0) } else { Datum::Int8(0) })
        }
        _ => return None,
    };
    Some(code)
}
