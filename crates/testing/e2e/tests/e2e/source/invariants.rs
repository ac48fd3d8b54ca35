//! Checks that each invariant in the module headers of transactions, replication and storage names its check or its test.
//!
//! An invariant is a paragraph with "Invariant:", or an item of the list after "Invariants:". It needs one of these:
//!
//! - "Checked in `a`, `module::b`.": functions that use `invariant!`, in the same file or in a module of the
//!   same crate.
//! - "Tests: `a`, `module::b`, `c.txt`.": tests anywhere in the workspace, or scripts of the protocols.
//!
//! `tests/unchecked-invariants.txt` lists the exceptions.

use regex::Regex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// The text of each file.
type Sources = BTreeMap<PathBuf, String>;

/// The directories whose headers are checked.
const CHECKED: &[&str] = &[
    "node/src/concurrency",
    "node/src/coordinator",
    "node/src/metadata",
    "node/src/shared/change_log",
    "node/src/sites/groups",
    "node/src/transaction",
    "protocol/src",
    "storage/src/kv",
    "storage/src/rows",
];

fn read_sources(path: &Path, sources: &mut Sources) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| read_sources(&entry?.path(), sources));
    }
    let is_script = path.parent().is_some_and(|parent| parent.ends_with("protocol/tests/scripts"));
    if is_script || path.extension().is_some_and(|extension| extension == "rs") {
        sources.insert(path.to_owned(), fs::read_to_string(path)?);
    }
    Ok(())
}

/// Returns all names by which a header may refer to a test.
fn test_names(sources: &Sources) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (path, text) in sources {
        if path.extension().is_some_and(|extension| extension == "txt") {
            names.extend(path.file_name().map(|name| name.to_string_lossy().into_owned()));
        }
        let tests = text.split("#[test]").skip(1).chain(text.split("#[tokio::test").skip(1));
        for (name, _) in tests.filter_map(|test| test.split_once("fn ")?.1.split_once('(')) {
            let modules = path.ancestors().take(2).filter_map(Path::file_stem);
            names.extend(modules.map(|module| format!("{}::{name}", module.to_string_lossy())));
            names.insert(name.to_owned());
        }
    }
    names
}

/// Returns true if the function that the header of `path` calls `name` uses `invariant!`.
fn has_check(sources: &Sources, path: &Path, name: &str) -> bool {
    let (module, name) = name.split_once("::").map_or((None, name), |(module, name)| (Some(module), name));
    let root = path.ancestors().find(|folder| folder.ends_with("src")).unwrap_or(path);
    let is_named = |file: &Path| match module {
        Some(module) => file.starts_with(root) && file.ends_with(format!("{module}.rs")),
        None => file == path,
    };
    let mut functions = sources.iter().filter(|(file, _)| is_named(file)).flat_map(|(_, text)| text.split("fn "));
    functions.any(|function| function.split(['(', '<']).next() == Some(name) && function.contains("invariant!("))
}

/// Splits a file's header into paragraphs and list items.
fn header_blocks(text: &str) -> Vec<String> {
    let lines: Vec<&str> = text.lines().map_while(|line| line.strip_prefix("//!")).map(str::trim).collect();
    let header = lines.join("\n").replace("\n* ", "\n- ").replace("\n- ", "\n\n- ");
    header.split("\n\n").map(|block| block.trim().replace('\n', " ")).collect()
}

/// Returns the problems of the headers in `directories`.
fn violations(sources: &Sources, directories: &[PathBuf]) -> TestResult<Vec<String>> {
    let reference = Regex::new("(Checked in|Tests?:)((?:,? `[^`]+`)+)")?;
    let tests = test_names(sources);
    let mut violations = vec![];
    for (path, text) in sources.iter().filter(|(path, _)| directories.iter().any(|parent| path.starts_with(parent))) {
        let mut report =
            |problem: &str, subject: &str| violations.push(format!("{}: {problem}: {subject}", path.display()));
        let mut is_in_list = false;
        for block in header_blocks(text) {
            if block == "Invariants:" {
                is_in_list = true;
                continue;
            }
            is_in_list &= block.starts_with("- ");
            if block.contains("Invariants") {
                report("expected a list", &block);
            } else if (is_in_list || block.contains("Invariant")) && !reference.is_match(&block) {
                report("no check or test", &block);
            }
            for found in reference.captures_iter(&block) {
                for name in found[2].split('`').skip(1).step_by(2) {
                    match &found[1] {
                        "Checked in" if !has_check(sources, path, name) => report("no such check", name),
                        "Test:" | "Tests:" if !tests.contains(name) => report("no such test", name),
                        _ => {}
                    }
                }
            }
        }
    }
    Ok(violations)
}

#[test]
fn every_stated_invariant_has_a_check_or_a_test() -> TestResult {
    let crates = atoll_e2e::repository().join("crates");
    let mut sources = Sources::new();
    read_sources(&crates, &mut sources)?;
    let directories: Vec<PathBuf> = CHECKED.iter().map(|directory| crates.join(directory)).collect();
    assert!(directories.iter().all(|directory| directory.is_dir()), "{directories:?}");
    let mut violations = violations(&sources, &directories)?;
    let exceptions = fs::read_to_string(atoll_e2e::repository().join("tests/unchecked-invariants.txt"))?;
    for file in exceptions.lines().filter(|line| !line.starts_with('#')) {
        let excused = format!("{}: no check or test", crates.join(file).display());
        match violations.iter().position(|violation| violation.starts_with(&excused)) {
            Some(position) => drop(violations.remove(position)),
            None => violations.push(format!("{file} has fewer unchecked invariants than are listed")),
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    Ok(())
}

#[test]
fn finds_unchecked_invariants_and_stale_names() -> TestResult {
    let code = "fn plain() {} fn checked() { invariant!(); } #[test] fn tested() {}";
    for (header, expected) in [
        ("Invariant: x. Checked in `checked`. Tests: `tested`,\n`a::tested`.\n\n- Other text.", None),
        ("Invariant: x.\n\nTest: `tested`.", Some("no check or test: Invariant: x.")),
        ("Invariants:\n\n- X. Test: `tested`.\n* Y.", Some("no check or test: - Y.")),
        ("Invariants: x. Y.", Some("expected a list: Invariants: x. Y.")),
        ("Invariant: x. Checked in `a::checked`, `plain`.", Some("no such check: plain")),
        ("Invariant: x. Test: `plain`.", Some("no such test: plain")),
        ("Test: `b::tested`.", Some("no such test: b::tested")),
    ] {
        let text = format!("//! {}\n{code}", header.replace('\n', "\n//! "));
        let found = violations(&Sources::from([(PathBuf::from("src/a.rs"), text)]), &[PathBuf::from("src")])?;
        assert_eq!(found, Vec::from_iter(expected.map(|problem| format!("src/a.rs: {problem}"))));
    }
    Ok(())
}
