//! The functions whose result is fixed. Most describe a feature that Atoll lacks, but that clients ask about.

use super::context::Code;
use crate::system::VERSION;
use atoll_model::{Error, ErrorKind};
use atoll_sql::types::Datum;

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "version" => |_, _| Ok(VERSION.into()),
        "getdatabaseencoding" => |_, _| Ok("UTF8".into()),
        "pg_tablespace_location" => |_, _| Ok("".into()),
        "pg_relation_filenode" => |_, _| Ok(Datum::Oid(0)),
        "pg_jit_available" | "pg_is_in_recovery" => |_, _| Ok(false.into()),
        // As in PostgreSQL with its default, `track_commit_timestamp = off`.
        "pg_last_committed_xact" | "pg_xact_commit_timestamp" | "pg_xact_commit_timestamp_origin" => |_, _| {
            Err(Error::new(ErrorKind::NotInPrerequisiteState, "could not get commit timestamp data")
                .detail("The configuration parameter \"track_commit_timestamp\" is always off."))
        },
        // As on a primary server of PostgreSQL.
        "pg_last_wal_receive_lsn" | "pg_last_wal_replay_lsn" | "pg_last_xact_replay_timestamp" => {
            |_, _| Ok(Datum::Null)
        }
        "pg_get_wal_replay_pause_state"
        | "pg_is_wal_replay_paused"
        | "pg_wal_replay_pause"
        | "pg_wal_replay_resume" => |_, _| {
            Err(Error::new(ErrorKind::NotInPrerequisiteState, "recovery is not in progress")
                .hint("Recovery control functions can only be executed during recovery."))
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
        _ => return None,
    };
    Some(code)
}
