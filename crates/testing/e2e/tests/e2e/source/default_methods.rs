//! Checks that the traits of the ports and of the evaluator's backend have no default method, which an implementation
//! could forget to override.

use super::files::rust_files;
use regex::Regex;
use std::fs;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Returns the default methods of the public traits in a folder below `crates`.
fn default_methods(folder: &str) -> TestResult<Vec<String>> {
    let definition = Regex::new(r"(?ms)^pub trait (\w+)[^{]*\{\n(.*?)^\}")?;
    let method_with_body = Regex::new(r"(?m)^    (?:async )?fn (\w+)[^;{]*\{")?;
    let folder = atoll_e2e::repository().join("crates").join(folder);
    let mut has_trait = false;
    let mut defaults = vec![];
    for file in rust_files()?.iter().filter(|file| file.starts_with(&folder)) {
        let text = fs::read_to_string(file)?;
        for found in definition.captures_iter(&text) {
            has_trait = true;
            for method in method_with_body.captures_iter(&found[2]) {
                defaults.push(format!("{}::{}", &found[1], &method[1]));
            }
        }
    }
    assert!(has_trait, "{} defines no trait", folder.display());
    Ok(defaults)
}

#[test]
fn ports_have_no_default_method() -> TestResult {
    // Most services have no streams, and a wrapper that forgets this method fails its first one.
    let allowed = ["RpcHandler::handle_stream"];
    assert_eq!(default_methods("ports/src")?, allowed, "move the bodies to the implementations, or to plain functions");
    Ok(())
}

#[test]
fn backend_traits_have_no_default_method() -> TestResult {
    let mut defaults = default_methods("sql/src/eval/backend")?;
    // These are shortcuts. A scan without them returns the same rows.
    defaults.retain(|method| !method.starts_with("TableRows::"));
    assert!(defaults.is_empty(), "make these methods a capability: {defaults:?}");
    Ok(())
}
