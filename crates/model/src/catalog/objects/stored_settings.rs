//! The settings that earlier releases can apply. They fail on any other that is stored for a role, database or routine.

const SETTINGS_OF_FORMAT_11: &str = "\
    DateStyle IntervalStyle TimeZone application_name bytea_output check_function_bodies client_encoding \
    client_min_messages constraint_exclusion cpu_index_tuple_cost cpu_operator_cost cpu_tuple_cost \
    cursor_tuple_fraction deadlock_timeout default_statistics_target default_table_access_method default_tablespace \
    default_text_search_config default_transaction_deferrable default_transaction_isolation \
    default_transaction_read_only default_with_oids effective_cache_size effective_io_concurrency \
    enable_async_append enable_bitmapscan enable_gathermerge enable_hashagg enable_hashjoin enable_incremental_sort \
    enable_indexonlyscan enable_indexscan enable_material enable_memoize enable_mergejoin enable_nestloop \
    enable_parallel_append enable_parallel_hash enable_partition_pruning enable_partitionwise_aggregate \
    enable_partitionwise_join enable_seqscan enable_sort enable_tidscan escape_string_warning extra_float_digits \
    from_collapse_limit geqo geqo_threshold hash_mem_multiplier idle_in_transaction_session_timeout \
    idle_session_timeout jit jit_above_cost join_collapse_limit lc_messages lc_monetary lc_numeric lc_time \
    lock_timeout log_min_duration_statement maintenance_work_mem max_parallel_maintenance_workers \
    max_parallel_workers max_parallel_workers_per_gather max_stack_depth min_parallel_index_scan_size \
    min_parallel_table_scan_size parallel_leader_participation parallel_setup_cost parallel_tuple_cost \
    password_encryption plan_cache_mode quote_all_identifiers random_page_cost role row_security search_path \
    seq_page_cost session_authorization session_replication_role standard_conforming_strings statement_timeout \
    synchronize_seqscans synchronous_commit temp_buffers track_functions transaction_deferrable \
    transaction_isolation transaction_read_only transaction_timeout work_mem xmloption";

/// The settings with the reserved prefix `atoll.` that release 0.5.0 has.
const ATOLL_SETTINGS_OF_FORMAT_12: &str = "\
    cache_ttl check_ctid_ranges distribute executor explain_internal forwarding last_write local_reads \
    read_consistency relay report_writes request_id session_clock small_plans";

/// Returns the catalog format that has introduced a stored setting, if that is a recent one.
pub(crate) fn setting_format(name: &str, value: &str) -> Option<u32> {
    is_new_in_format_13(name).then_some(13).or(is_new_in_format_12(name, value).then_some(12))
}

/// Returns true if a reader of catalog format 12 does not know a setting, or cannot change it.
fn is_new_in_format_13(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    match name.strip_prefix("atoll.") {
        Some(own) => !ATOLL_SETTINGS_OF_FORMAT_12.split(' ').any(|known| known == own),
        None => matches!(&*name, "log_connections" | "log_disconnections"),
    }
}

/// Returns true if a reader of catalog format 11 does not know a setting, or rejects its value.
fn is_new_in_format_12(name: &str, value: &str) -> bool {
    if name == "default_text_search_config" {
        // A user-defined configuration is stored with its schema.
        return value.contains('.') && !value.to_ascii_lowercase().contains("pg_catalog");
    }
    !name.contains('.') && !SETTINGS_OF_FORMAT_11.split(' ').any(|known| known.eq_ignore_ascii_case(name))
}
