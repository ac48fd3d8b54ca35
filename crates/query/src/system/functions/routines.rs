//! The built-in functions that run statements. The session runs them like user-defined routines.
//!
//! Invariant: none of them is behind an operator or a cast, because only a call by name is bound as a routine.

use atoll_model::{RelationId, Routine, RoutineBody, RoutineKind, TypeRef, Volatility};
use atoll_sql::catalog::{self, Function};
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

/// The functions of `definitions.sql`, by OID.
static DEFINITIONS: LazyLock<HashMap<u32, Arc<Routine>>> = LazyLock::new(|| {
    let sources: HashMap<_, _> = sources().collect();
    let define = |function: &Function| Some((function.oid, sources.get(function.implementation)?.define(function)));
    catalog::all_functions().filter_map(define).collect()
});

/// The volatile functions that run their caller's query as a STABLE function would.
const QUERY_READERS: [&str; 5] =
    ["query_to_xml", "query_to_xmlschema", "query_to_xml_and_xmlschema", "ts_rewrite", "ts_stat"];

#[derive(Clone, Copy)]
struct Source {
    body: &'static str,
    has_callers_path: bool,
}

impl Source {
    /// The result lacks the signature, which each call has.
    fn define(self, function: &Function) -> Arc<Routine> {
        let text = self.body.to_owned();
        let body = if text.starts_with("SELECT") { RoutineBody::Sql(text) } else { RoutineBody::PlPgSql(text) };
        let path = ("search_path".to_owned(), "pg_catalog, pg_temp".to_owned());
        let is_volatile = function.volatility == Volatility::Volatile && !QUERY_READERS.contains(&function.name);
        Arc::new(Routine {
            id: RelationId(function.oid),
            volatility: if is_volatile { Volatility::Volatile } else { Volatility::Stable },
            settings: if self.has_callers_path { Vec::new() } else { vec![path] },
            ..Routine::new(function.name.into(), RoutineKind::Function, TypeRef::new(function.result.oid()), body)
        })
    }
}

fn sources() -> impl Iterator<Item = (&'static str, Source)> {
    let entries = include_str!("definitions.sql").split("\n--: ").skip(1).filter_map(|entry| entry.split_once('\n'));
    entries.flat_map(|(heading, body)| {
        let keys = heading.trim_end_matches(" (caller's path)");
        let source = Source { body, has_callers_path: keys != heading };
        keys.split(' ').map(move |key| (key, source))
    })
}

/// Returns the body and the settings of a built-in function that is written in SQL or PL/pgSQL.
pub fn definition(oid: u32) -> Option<Arc<Routine>> {
    DEFINITIONS.get(&oid).cloned()
}

/// Returns true for a volatile function that sees the rows as they were at the start of the calling statement.
pub(crate) fn reads_as_stable(oid: u32) -> bool {
    DEFINITIONS.get(&oid).is_some_and(|routine| QUERY_READERS.contains(&routine.name.as_str()))
}

/// Returns true for the functions on large objects, except those that use the server's files.
pub fn uses_large_objects(function: &Function) -> bool {
    function.implementation.starts_with("be_lo") && !matches!(function.name, "lo_import" | "lo_export")
}

/// Returns true for the functions that read the files of extensions, or that their scripts call.
pub fn concerns_extensions(function: &Function) -> bool {
    matches!(function.implementation, "pg_extension_config_dump" | "pg_extension_update_paths")
}

/// Returns true if a built-in function runs statements.
pub fn is_routine(function: &Function) -> bool {
    uses_large_objects(function) || concerns_extensions(function) || DEFINITIONS.contains_key(&function.oid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_sql::catalog::CastMethod;

    #[test]
    fn each_definition_is_the_only_code_of_a_function_that_is_called_by_name() {
        for (key, _) in sources() {
            let function = catalog::all_functions().find(|function| function.implementation == key);
            assert!(function.is_some_and(|function| atoll_sql::functions::lookup(function).is_none()), "{key}");
        }
        assert!(!catalog::operators().iter().any(|operator| is_routine(operator.function)));
        assert!(!catalog::casts().iter().any(|cast| matches!(cast.method, CastMethod::Function(f) if is_routine(f))));
    }
}
