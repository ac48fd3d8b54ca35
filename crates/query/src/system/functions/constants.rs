//! The functions whose result is fixed. Most describe a feature that Atoll lacks, but that clients ask about.

use super::Code;
use crate::names::{DATABASE, PUBLIC};
use crate::system::VERSION;
use atoll_sql::types::Datum;

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "version" => |_, _| Ok(VERSION.into()),
        "current_database" => |_, _| Ok(DATABASE.into()),
        "current_schema" => |_, _| Ok(PUBLIC.into()),
        "getdatabaseencoding" => |_, _| Ok("UTF8".into()),
        "pg_tablespace_location" => |_, _| Ok("".into()),
        "pg_my_temp_schema" | "pg_relation_filenode" => |_, _| Ok(Datum::Oid(0)),
        "pg_stat_get_numscans" => |_, _| Ok(Datum::Int8(0)),
        "pg_trigger_depth" => |_, _| Ok(Datum::Int4(0)),
        "pg_jit_available" | "row_security_active" => |_, _| Ok(false.into()),
        "pg_is_in_recovery" | "pg_is_other_temp_schema" | "pg_relation_is_publishable" => |_, _| Ok(false.into()),
        // These kinds of object have no privileges.
        "has_database_privilege"
        | "has_foreign_data_wrapper_privilege"
        | "has_function_privilege"
        | "has_language_privilege"
        | "has_parameter_privilege"
        | "has_server_privilege"
        | "has_tablespace_privilege"
        | "has_type_privilege" => |_, _| Ok(true.into()),
        // Comments are not stored.
        "col_description" | "obj_description" | "shobj_description" => |_, _| Ok(Datum::Null),
        "inet_client_addr"
        | "inet_client_port"
        | "inet_server_addr"
        | "inet_server_port"
        | "pg_get_function_arg_default"
        | "pg_get_function_arguments"
        | "pg_get_function_identity_arguments"
        | "pg_get_function_result"
        | "pg_get_function_sqlbody"
        | "pg_get_functiondef"
        | "pg_get_partition_constraintdef"
        | "pg_get_ruledef"
        | "pg_get_statisticsobjdef"
        | "pg_get_statisticsobjdef_columns"
        | "pg_get_triggerdef" => |_, _| Ok(Datum::Null),
        // Every object that the system catalogs list is in the search path.
        _ if name.ends_with("_is_visible") => |_, _| Ok(true.into()),
        _ => return None,
    };
    Some(code)
}
