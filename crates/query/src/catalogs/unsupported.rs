//! The system tables for features that Atoll does not have, and for facts that it does not record.
//!
//! Invariant: these tables are always empty. They exist so that the queries of clients bind.
//! `scripts/check-catalog` has the reason for each.

use super::table::{Declaration, empty};

pub(super) fn tables(group: &[(&'static str, &'static str)]) -> Vec<Declaration> {
    group.iter().map(|&(name, columns)| empty(name, columns)).collect()
}

/// The tables of `pg_catalog` that tools read to describe or dump a database.
pub(super) const DEFINITIONS: &[(&str, &str)] = &[
    ("pg_foreign_table", "ftrelid:oid ftserver:oid ftoptions:text[]"),
    (
        "pg_foreign_server",
        "oid:oid srvname:name srvowner:oid srvfdw:oid srvtype:text srvversion:text srvacl:aclitem[] srvoptions:text[]",
    ),
    (
        "pg_foreign_data_wrapper",
        "oid:oid fdwname:name fdwowner:oid fdwhandler:oid fdwvalidator:oid fdwacl:aclitem[] fdwoptions:text[]",
    ),
];

/// The tables that are numbered after `pg_stats`.
pub(super) const LABELS: &[(&str, &str)] = &[
    ("pg_shseclabel", "objoid:oid classoid:oid provider:text label:text"),
    (
        "pg_seclabels",
        "objoid:oid classoid:oid objsubid:int4 objtype:text objnamespace:oid objname:text provider:text label:text",
    ),
    ("pg_seclabel", "objoid:oid classoid:oid objsubid:int4 provider:text label:text"),
];

/// The table that is numbered after `pg_event_trigger`.
pub(super) const RULES: &[(&str, &str)] =
    &[("pg_rules", "schemaname:name tablename:name rulename:name definition:text")];

/// Further tables of `pg_catalog`, whose OIDs follow that of `pg_stat_ssl`.
pub(super) const AFTER_SSL: &[(&str, &str)] =
    &[("pg_stat_gssapi", "pid:int4 gss_authenticated:bool principal:text encrypted:bool")];

/// The tables that are numbered after `pg_amproc`.
pub(super) const CONVERSIONS: &[(&str, &str)] = &[
    (
        "pg_conversion",
        "oid:oid conname:name connamespace:oid conowner:oid conforencoding:int4 contoencoding:int4 conproc:regproc \
         condefault:bool",
    ),
    ("pg_user_mapping", "oid:oid umuser:oid umserver:oid umoptions:text[]"),
    ("pg_user_mappings", "umid:oid srvid:oid srvname:name umuser:oid usename:name umoptions:text[]"),
];

/// The tables that are numbered after `pg_largeobject_metadata`.
pub(super) const OTHER_DEFINITIONS: &[(&str, &str)] = &[
    ("pg_transform", "oid:oid trftype:oid trflang:oid trffromsql:regproc trftosql:regproc"),
    ("pg_parameter_acl", "oid:oid parname:text paracl:aclitem[]"),
];

/// The tables that are numbered before `pg_hba_file_rules`.
pub(super) const SERVER_FILES: &[(&str, &str)] = &[
    (
        "pg_backend_memory_contexts",
        "name:text ident:text parent:text level:int4 total_bytes:int8 total_nblocks:int8 free_bytes:int8 \
         free_chunks:int8 used_bytes:int8",
    ),
    ("pg_config", "name:text setting:text"),
    ("pg_file_settings", "sourcefile:text sourceline:int4 seqno:int4 name:text setting:text applied:bool error:text"),
];

/// The tables of `pg_catalog` with statistics and with the state of the server.
pub(super) const SERVER_STATE: &[(&str, &str)] = &[
    ("pg_replication_origin", "roident:oid roname:text"),
    ("pg_replication_origin_status", "local_id:oid external_id:text remote_lsn:pg_lsn local_lsn:pg_lsn"),
    ("pg_shmem_allocations", "name:text off:int8 size:int8 allocated_size:int8"),
    (
        "pg_stat_progress_basebackup",
        "pid:int4 phase:text backup_total:int8 backup_streamed:int8 tablespaces_total:int8 tablespaces_streamed:int8",
    ),
    (
        "pg_stat_progress_cluster",
        "pid:int4 datid:oid datname:name relid:oid command:text phase:text cluster_index_relid:oid \
         heap_tuples_scanned:int8 heap_tuples_written:int8 heap_blks_total:int8 heap_blks_scanned:int8 \
         index_rebuild_count:int8",
    ),
    (
        "pg_stat_progress_vacuum",
        "pid:int4 datid:oid datname:name relid:oid phase:text heap_blks_total:int8 heap_blks_scanned:int8 \
         heap_blks_vacuumed:int8 index_vacuum_count:int8 max_dead_tuples:int8 num_dead_tuples:int8",
    ),
    (
        "pg_stat_recovery_prefetch",
        "stats_reset:timestamptz prefetch:int8 hit:int8 skip_init:int8 skip_new:int8 skip_fpw:int8 skip_rep:int8 \
         wal_distance:int4 block_distance:int4 io_depth:int4",
    ),
];

/// The tables that are numbered after `pg_stat_replication_slots`.
pub(super) const LATER_SERVER_STATE: &[(&str, &str)] = &[
    (
        "pg_stat_slru",
        "name:text blks_zeroed:int8 blks_hit:int8 blks_read:int8 blks_written:int8 blks_exists:int8 flushes:int8 \
         truncates:int8 stats_reset:timestamptz",
    ),
    (
        "pg_stat_sys_indexes",
        "relid:oid indexrelid:oid schemaname:name relname:name indexrelname:name idx_scan:int8 idx_tup_read:int8 \
         idx_tup_fetch:int8",
    ),
    (
        "pg_stat_sys_tables",
        "relid:oid schemaname:name relname:name seq_scan:int8 seq_tup_read:int8 idx_scan:int8 idx_tup_fetch:int8 \
         n_tup_ins:int8 n_tup_upd:int8 n_tup_del:int8 n_tup_hot_upd:int8 n_live_tup:int8 n_dead_tup:int8 \
         n_mod_since_analyze:int8 n_ins_since_vacuum:int8 last_vacuum:timestamptz last_autovacuum:timestamptz \
         last_analyze:timestamptz last_autoanalyze:timestamptz vacuum_count:int8 autovacuum_count:int8 \
         analyze_count:int8 autoanalyze_count:int8",
    ),
    (
        "pg_stat_wal_receiver",
        "pid:int4 status:text receive_start_lsn:pg_lsn receive_start_tli:int4 written_lsn:pg_lsn flushed_lsn:pg_lsn \
         received_tli:int4 last_msg_send_time:timestamptz last_msg_receipt_time:timestamptz latest_end_lsn:pg_lsn \
         latest_end_time:timestamptz slot_name:text sender_host:text sender_port:int4 conninfo:text",
    ),
    (
        "pg_stat_xact_sys_tables",
        "relid:oid schemaname:name relname:name seq_scan:int8 seq_tup_read:int8 idx_scan:int8 idx_tup_fetch:int8 \
         n_tup_ins:int8 n_tup_upd:int8 n_tup_del:int8 n_tup_hot_upd:int8",
    ),
    (
        "pg_statio_sys_indexes",
        "relid:oid indexrelid:oid schemaname:name relname:name indexrelname:name idx_blks_read:int8 idx_blks_hit:int8",
    ),
    ("pg_statio_sys_sequences", "relid:oid schemaname:name relname:name blks_read:int8 blks_hit:int8"),
    (
        "pg_statio_sys_tables",
        "relid:oid schemaname:name relname:name heap_blks_read:int8 heap_blks_hit:int8 idx_blks_read:int8 \
         idx_blks_hit:int8 toast_blks_read:int8 toast_blks_hit:int8 tidx_blks_read:int8 tidx_blks_hit:int8",
    ),
];

/// The tables that are numbered after `pg_statistic`.
pub(super) const EXTENDED_STATISTICS: &[(&str, &str)] = &[
    (
        "pg_statistic_ext_data",
        "stxoid:oid stxdinherit:bool stxdndistinct:text stxddependencies:text stxdmcv:text stxdexpr:text[]",
    ),
    (
        "pg_stats_ext",
        "schemaname:name tablename:name statistics_schemaname:name statistics_name:name statistics_owner:name \
         attnames:name[] exprs:text[] kinds:char[] inherited:bool n_distinct:text dependencies:text \
         most_common_vals:text[] most_common_val_nulls:bool[] most_common_freqs:float8[] \
         most_common_base_freqs:float8[]",
    ),
    (
        "pg_stats_ext_exprs",
        "schemaname:name tablename:name statistics_schemaname:name statistics_name:name statistics_owner:name \
         expr:text inherited:bool null_frac:float4 avg_width:int4 n_distinct:float4 most_common_vals:text[] \
         most_common_freqs:float4[] histogram_bounds:text[] correlation:float4 most_common_elems:text[] \
         most_common_elem_freqs:float4[] elem_count_histogram:float4[]",
    ),
];

/// The views of `information_schema`.
pub(super) const STANDARD_VIEWS: &[(&str, &str)] = &[
    (
        "_pg_foreign_data_wrappers",
        "oid:oid fdwowner:oid fdwoptions:text[] foreign_data_wrapper_catalog:text foreign_data_wrapper_name:text \
         authorization_identifier:text foreign_data_wrapper_language:text",
    ),
    (
        "_pg_foreign_servers",
        "oid:oid srvoptions:text[] foreign_server_catalog:text foreign_server_name:text \
         foreign_data_wrapper_catalog:text foreign_data_wrapper_name:text foreign_server_type:text \
         foreign_server_version:text authorization_identifier:text",
    ),
    ("_pg_foreign_table_columns", "nspname:name relname:name attname:name attfdwoptions:text[]"),
    (
        "_pg_foreign_tables",
        "foreign_table_catalog:text foreign_table_schema:text foreign_table_name:text ftoptions:text[] \
         foreign_server_catalog:text foreign_server_name:text authorization_identifier:text",
    ),
    (
        "_pg_user_mappings",
        "oid:oid umoptions:text[] umuser:oid authorization_identifier:text foreign_server_catalog:text \
         foreign_server_name:text srvowner:text",
    ),
    (
        "column_options",
        "table_catalog:text table_schema:text table_name:text column_name:text option_name:text option_value:text",
    ),
    (
        "foreign_data_wrapper_options",
        "foreign_data_wrapper_catalog:text foreign_data_wrapper_name:text option_name:text option_value:text",
    ),
    (
        "foreign_data_wrappers",
        "foreign_data_wrapper_catalog:text foreign_data_wrapper_name:text authorization_identifier:text \
         library_name:text foreign_data_wrapper_language:text",
    ),
    (
        "foreign_server_options",
        "foreign_server_catalog:text foreign_server_name:text option_name:text option_value:text",
    ),
    (
        "foreign_servers",
        "foreign_server_catalog:text foreign_server_name:text foreign_data_wrapper_catalog:text \
         foreign_data_wrapper_name:text foreign_server_type:text foreign_server_version:text \
         authorization_identifier:text",
    ),
    (
        "foreign_table_options",
        "foreign_table_catalog:text foreign_table_schema:text foreign_table_name:text option_name:text \
         option_value:text",
    ),
    (
        "foreign_tables",
        "foreign_table_catalog:text foreign_table_schema:text foreign_table_name:text foreign_server_catalog:text \
         foreign_server_name:text",
    ),
];

/// The views that are numbered after `sql_parts`.
pub(super) const LATER_STANDARD_VIEWS: &[(&str, &str)] = &[
    (
        "transforms",
        "udt_catalog:text udt_schema:text udt_name:text specific_catalog:text specific_schema:text specific_name:text \
         group_name:text transform_type:text",
    ),
    (
        "user_mapping_options",
        "authorization_identifier:text foreign_server_catalog:text foreign_server_name:text option_name:text \
         option_value:text",
    ),
    ("user_mappings", "authorization_identifier:text foreign_server_catalog:text foreign_server_name:text"),
];
