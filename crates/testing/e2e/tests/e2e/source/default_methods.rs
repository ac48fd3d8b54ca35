//! Checks that the traits of the ports and of the evaluator's backend have no default method, which an implementation
//! could forget to override.

use regex::Regex;
use std::fs;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Returns the default methods of the public traits in files of a folder below `crates`.
fn default_methods(folder: &str, files: &[&str]) -> TestResult<Vec<String>> {
    let definition = Regex::new(r"(?ms)^pub trait (\w+)[^{]*\{(.*?)^\}")?;
    let method_with_body = Regex::new(r"(?m)^    (?:async )?fn (\w+)[^;{]*\{")?;
    let mut defaults = vec![];
    for file in files {
        let text = fs::read_to_string(atoll_e2e::repository().join("crates").join(folder).join(file))?;
        assert!(definition.is_match(&text), "{file} defines no trait");
        for found in definition.captures_iter(&text) {
            for method in method_with_body.captures_iter(&found[2]) {
                defaults.push(format!("{}::{}", &found[1], &method[1]));
            }
        }
    }
    Ok(defaults)
}

#[test]
fn site_traits_have_no_default_method() -> TestResult {
    let files = ["site.rs", "site/branch.rs", "site/capabilities.rs", "site/branch_capabilities.rs"];
    let defaults = default_methods("ports/src", &files)?;
    assert!(defaults.is_empty(), "move these bodies to `ports/site/fallbacks.rs`: {defaults:?}");
    Ok(())
}

#[test]
fn backend_traits_have_no_default_method() -> TestResult {
    let mut defaults =
        default_methods("sql/src/eval/backend", &["mod.rs", "calls.rs", "reads.rs", "resources.rs", "writes.rs"])?;
    // These are shortcuts. A scan without them returns the same rows.
    defaults.retain(|method| !method.starts_with("TableRows::"));
    assert!(defaults.is_empty(), "make these methods a capability: {defaults:?}");
    Ok(())
}
