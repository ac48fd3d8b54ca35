//! The edge values of each type, and meaningful values for particular parameters. The lists are in `data/`.
//!
//! Invariant: a parameter that determines the size of a result takes its values from a list of small numbers.

use atoll_sql::catalog::{self, Function, TypeId};
use std::collections::HashMap;
use std::sync::LazyLock;

const FILES: [&str; 3] = [
    include_str!("../../data/values.txt"),
    include_str!("../../data/parameters.txt"),
    include_str!("../../data/inputs.txt"),
];

/// The lists for the parameters of particular functions. The first rule applies that has a prefix of the signature.
///
/// The last list also serves the remaining parameters. A parameter of type `t` uses the section `t:list`, or `t` if
/// there is none.
const RULES: &[(&[&str], &[&str])] = &[
    (&["repeat(", "lpad(", "rpad(", "factorial("], &["count"]),
    (&["array_fill("], &["_", "dimensions", "bounds"]),
    (&["date_part(", "extract(", "date_trunc("], &["unit", "_", "zone"]),
    (&["timezone("], &["zone"]),
    (&["to_char(timestamp", "to_char(interval"], &["_", "datetime_template"]),
    (&["to_char("], &["_", "number_template"]),
    (&["to_date(", "to_timestamp(text"], &["datetime", "datetime_template"]),
    (&["to_number("], &["number", "number_template"]),
    (&["make_date(", "make_timestamp"], &["year", "month", "day", "hour", "minute", "second", "zone"]),
    (&["make_time("], &["hour", "minute", "second"]),
    (&["make_interval("], &["year", "month", "day", "day", "hour", "minute", "second"]),
    (&["regexp_replace("], &["subject", "regex", "replacement", "option"]),
    (&["substring(text, text, text"], &["subject", "similar", "escape"]),
    (&["regexp_", "substring(text, text", "textregex", "texticregex"], &["subject", "regex", "option"]),
    (&["nameregex", "nameicregex", "bpcharregex", "bpcharicregex"], &["_", "regex"]),
    (&["similar_"], &["similar", "escape"]),
    (&["like_escape("], &["like", "escape"]),
    (&["like(", "notlike(", "textlike", "textnlike", "texticlike", "texticnlike"], &["subject", "like"]),
    (&["namelike", "namenlike", "nameiclike", "nameicnlike", "bytealike", "byteanlike"], &["_", "like"]),
    (&["bpcharlike", "bpcharnlike", "bpchariclike", "bpcharicnlike"], &["_", "like"]),
    (&["split_part(", "string_to_", "replace(", "strpos(", "position("], &["subject", "delimiter"]),
    (&["encode(", "decode("], &["encoded", "format"]),
    (&["convert", "length(bytea, ", "to_ascii(", "pg_char_to_encoding("], &["encoding"]),
    (&["format("], &["format_string", "_"]),
    (&["normalize(", "is_normalized("], &["_", "normal_form"]),
    (&["parse_ident(", "quote_ident("], &["identifier"]),
    (&["unistr("], &["unicode"]),
    (&["chr("], &["code_point"]),
    (&["pg_size_bytes("], &["size"]),
    (&["percentile_"], &["fraction", "_"]),
    (&["jsonb_set_lax("], &["_", "key", "_", "_", "null_treatment"]),
    (&["jsonb_path_"], &["_", "_", "variables"]),
    (&["json_object(", "jsonb_object("], &["_"]),
    (&["json"], &["_", "key"]),
];

static SECTIONS: LazyLock<HashMap<&'static str, Vec<String>>> = LazyLock::new(|| {
    let mut sections = HashMap::<&'static str, Vec<String>>::new();
    let mut name = "";
    for line in FILES.into_iter().flat_map(str::lines).filter(|line| !line.starts_with("# ")) {
        match line.strip_prefix("== ") {
            Some(heading) => name = heading,
            None => sections.entry(name).or_default().extend(split(line)),
        }
    }
    sections
});

/// Splits a line into values, as the header of `data/values.txt` describes.
fn split(line: &str) -> Vec<String> {
    let mut values = Vec::new();
    for (index, part) in line.split('`').enumerate() {
        if index.is_multiple_of(2) {
            values.extend(part.split(' ').filter(|word| !word.is_empty()));
        } else {
            values.push(part);
        }
    }
    values.into_iter().map(|value| value.replace('␊', "\n").replace('␉', "\t")).collect()
}

/// Returns the values of a section. A section that does not exist is empty.
pub(super) fn section(name: &str) -> &'static [String] {
    SECTIONS.get(name).map(Vec::as_slice).unwrap_or_default()
}

/// Returns valid values of a type, with ordinary ones first. The values of `record` are SQL expressions.
pub(super) fn of_type(ty: TypeId) -> &'static [String] {
    section(ty.info().name)
}

/// Returns true if the matrix covers the type.
pub(super) fn exist_for(ty: TypeId) -> bool {
    !of_type(ty).is_empty()
}

/// Returns the types that the matrix covers.
pub(super) fn types() -> Vec<TypeId> {
    catalog::types().iter().map(|info| info.id).filter(|id| exist_for(*id)).collect()
}

/// Returns the values for each argument of a call, given the arguments' actual types.
pub(super) fn for_arguments(function: Option<&Function>, types: &[TypeId]) -> Vec<&'static [String]> {
    let signature = function.map(|function| format!("{function:?}")).unwrap_or_default();
    let rule = RULES.iter().find(|(prefixes, _)| prefixes.iter().any(|prefix| signature.starts_with(*prefix)));
    let lists = rule.map(|(_, lists)| *lists).unwrap_or_default();
    let values = |(index, ty): (usize, &TypeId)| {
        let list = lists.get(index).or(lists.last()).copied().unwrap_or_default();
        let special = section(&format!("{}:{list}", ty.info().name));
        if special.is_empty() { of_type(*ty) } else { special }
    };
    types.iter().enumerate().map(values).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_names_existing_functions_and_lists() {
        let signatures: Vec<String> = catalog::functions().iter().map(|function| format!("{function:?}")).collect();
        for (prefixes, lists) in RULES {
            for prefix in *prefixes {
                assert!(signatures.iter().any(|signature| signature.starts_with(*prefix)), "{prefix}");
            }
            for list in lists.iter().filter(|list| **list != "_") {
                assert!(SECTIONS.keys().any(|name| name.ends_with(&format!(":{list}"))), "{list}");
            }
        }
    }
}
