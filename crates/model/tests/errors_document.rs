//! Checks that `docs/reference/errors.md` lists exactly the defined error kinds. `ATOLL_BLESS=1` regenerates its table.

use atoll_model::ErrorKind;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::{env, fs};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const BEGIN: &str = "<!-- table: made by crates/model/tests/errors_document.rs -->\n";
const END: &str = "<!-- end of table -->\n";

/// Builds the table, sorted by SQLSTATE like PostgreSQL's appendix.
fn table() -> Result<String, Box<dyn std::error::Error>> {
    let mut kinds = ErrorKind::ALL.to_vec();
    kinds.sort_by_key(|kind| (kind.sqlstate(), kind.code()));
    let mut out = String::from("| SQLSTATE | code | meaning |\n|---|---|---|\n");
    for kind in kinds {
        writeln!(out, "| {} | `{}` | {} |", kind.sqlstate(), kind.code(), kind.meaning())?;
    }
    Ok(out)
}

#[test]
fn document_lists_every_error_kind() -> TestResult {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/errors.md");
    let text = fs::read_to_string(path)?;
    let (before, rest) = text.split_once(BEGIN).ok_or("the table's start marker is missing")?;
    let (actual, after) = rest.split_once(END).ok_or("the table's end marker is missing")?;
    let expected = table()?;
    if env::var_os("ATOLL_BLESS").is_some() {
        fs::write(path, format!("{before}{BEGIN}{expected}{END}{after}"))?;
        return Ok(());
    }
    for (actual, expected) in actual.lines().zip(expected.lines()) {
        assert_eq!(
            actual, expected,
            "regenerate the table with ATOLL_BLESS=1 cargo test -p atoll-model --test errors_document"
        );
    }
    assert_eq!(actual.lines().count(), expected.lines().count());
    Ok(())
}

#[test]
fn codes_and_sqlstates_are_well_formed_and_unique() {
    let mut codes = BTreeMap::new();
    let mut states = BTreeMap::new();
    for kind in ErrorKind::ALL {
        let code = kind.code();
        let state = kind.sqlstate();
        assert!(code.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'), "{code}");
        assert!(state.len() == 5 && state.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit()), "{state}");
        assert!(!kind.meaning().is_empty(), "{code} has no description");
        assert_eq!(codes.insert(code, kind), None, "code {code} is used by two error kinds");
        // To clients, a damaged store is corrupted data.
        if *kind != ErrorKind::StoreDamaged {
            assert_eq!(states.insert(state, kind), None, "SQLSTATE {state} is used by two error kinds");
        }
    }
}
