//! Recognizes the statements of a dump that the target may reject without harm, because they configure PostgreSQL
//! itself. Hosted databases have many.

use super::schema;

/// The settings that can change the result of a statement. Others concern logging, resources and the like.
const SEMANTIC_SETTINGS: [&str; 24] = [
    "array_nulls",
    "backslash_quote",
    "bytea_output",
    "client_encoding",
    "datestyle",
    "default_text_search_config",
    "default_transaction_isolation",
    "default_transaction_read_only",
    "extra_float_digits",
    "intervalstyle",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "lo_compat_privileges",
    "quote_all_identifiers",
    "row_security",
    "search_path",
    "session_replication_role",
    "standard_conforming_strings",
    "timezone",
    "timezone_abbreviations",
    "transform_null_equals",
    "xmlbinary",
    "xmloption",
];

/// Describes what a rejected statement would have done, if the migration can do without that. The description omits the
/// value of a setting, which may be a secret.
pub(super) fn describe(sql: &str) -> Option<String> {
    let words = schema::words(sql);
    match words[..] {
        ["ALTER", kind @ ("ROLE" | "DATABASE"), object, "SET", setting, ..]
        | ["ALTER", kind @ "ROLE", object, "IN", "DATABASE", _, "SET", setting, ..] => {
            let name = setting.trim_matches('"').to_lowercase();
            let is_optional = !SEMANTIC_SETTINGS.contains(&name.as_str());
            is_optional.then(|| format!("setting {name} of {} {object}", kind.to_lowercase()))
        }
        ["GRANT", role, "TO", member, ..] if role.starts_with("pg_") => {
            Some(format!("membership of {} in {role}", member.trim_end_matches(';')))
        }
        // Without its REVOKE, everyone would keep a privilege.
        ["REVOKE", .., "PUBLIC;"] => None,
        ["GRANT" | "REVOKE", ..] => {
            let object = words.iter().position(|word| *word == "ON").and_then(|on| words.get(on + 1..on + 3))?;
            let is_of_server = object[0] == "PARAMETER" || object[1].starts_with("pg_catalog.");
            is_of_server.then(|| sql.trim_end_matches(';').to_owned())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::describe;

    #[test]
    fn only_statements_about_the_server_are_optional() {
        for (sql, expected) in [
            ("ALTER ROLE a SET log_statement TO 'all';", Some("setting log_statement of role a")),
            ("ALTER ROLE \"a SET b\" IN DATABASE d SET role TO 'x';", Some("setting role of role \"a SET b\"")),
            ("ALTER DATABASE d SET log_lock_waits TO 'on';", Some("setting log_lock_waits of database d")),
            ("GRANT pg_checkpoint TO a;", Some("membership of a in pg_checkpoint")),
            ("GRANT SET ON PARAMETER jit TO a;", Some("GRANT SET ON PARAMETER jit TO a")),
            ("ALTER DATABASE d SET \"TimeZone\" TO 'Mars';", None),
            ("ALTER ROLE a SET transform_null_equals TO 'on';", None),
            ("ALTER ROLE a WITH LOGIN;", None),
            ("GRANT staff TO a;", None),
            ("GRANT SELECT ON TABLE public.t TO a;", None),
            ("REVOKE ALL ON FUNCTION pg_catalog.now() FROM PUBLIC;", None),
        ] {
            assert_eq!(describe(sql).as_deref(), expected, "{sql}");
        }
    }
}
