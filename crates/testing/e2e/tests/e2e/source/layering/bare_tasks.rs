//! Checks that the crates which can use `atoll_ports::task` start their tasks in no other way.
//!
//! The check reads text, so it recognizes a runtime's handle only by its usual names.

use super::{ALLOWED, TestResult, read_code, report, source_directory};
use regex::Regex;
use std::fs;

/// Matches the ways of starting a task without a scope. Blocking work is not a task, because it cannot be cancelled.
const BARE_SPAWN: &str = concat!(
    r"\btokio::(task::)?spawn\b|\buse tokio::[^;]*\bspawn\b|\buse tokio::(task;|task::\{self\b)",
    r"|\b(JoinSet|AbortOnDropHandle|SpawnedTask|spawn_on|spawn_local)\b",
    r"|(\bruntime|\bhandle|\bhandle\(\)\??|Handle::current\(\))\s*\.spawn\(",
);

#[test]
fn tasks_start_in_a_scope() -> TestResult {
    let bare_spawn = Regex::new(BARE_SPAWN)?;
    let mut violations = vec![];
    let mut has_seen_scope = false;
    for (name, _) in ALLOWED.iter().filter(|(name, uses)| *name == "atoll-ports" || uses.contains(&"atoll-ports")) {
        for entry in fs::read_dir(source_directory(name.trim_start_matches("atoll-")))? {
            let path = entry?.path();
            let code = read_code(&path)?;
            let mut lines = code.lines();
            if path.ends_with("ports/src/task") {
                has_seen_scope = lines.any(|line| bare_spawn.is_match(line));
                continue;
            }
            let found = lines.filter(|line| bare_spawn.is_match(line));
            violations
                .extend(found.map(|line| format!("{}: use atoll_ports::task in `{}`", path.display(), line.trim())));
        }
    }
    assert!(has_seen_scope, "the check did not find the calls in the scope itself");
    report(&violations)
}

#[test]
fn finds_bare_spawns_only() -> TestResult {
    let bare_spawn = Regex::new(BARE_SPAWN)?;
    for (code, is_bare) in [
        ("tokio::spawn(work);", true),
        ("works.map(tokio::task::spawn)", true),
        ("use tokio::{select, spawn};", true),
        ("use tokio::task;", true),
        ("let tasks = JoinSet::new();", true),
        ("self.runtime.spawn(work);", true),
        ("Handle::current().spawn(work);", true),
        ("task::spawn(work);", false),
        ("self.tasks.spawn(work);", false),
        ("tokio::task::spawn_blocking(work)", false),
        ("use tokio::task::spawn_blocking;", false),
        ("thread::Builder::new().spawn(run)", false),
    ] {
        assert_eq!(bare_spawn.is_match(code), is_bare, "{code}");
    }
    Ok(())
}
