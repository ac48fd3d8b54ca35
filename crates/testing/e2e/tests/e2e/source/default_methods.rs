//! Checks that the traits of the `Site` port have no default method, which a wrapper could forget to override.

use regex::Regex;
use std::fs;

#[test]
fn site_traits_have_no_default_method() -> Result<(), Box<dyn std::error::Error>> {
    let definition = Regex::new(r"(?ms)^pub trait (\w+)[^{]*\{(.*?)^\}")?;
    let method_with_body = Regex::new(r"(?m)^    (?:async )?fn (\w+)[^;{]*\{")?;
    let mut defaults = vec![];
    for file in ["site.rs", "site/branch.rs", "site/capabilities.rs", "site/branch_capabilities.rs"] {
        let text = fs::read_to_string(atoll_e2e::repository().join("crates/ports/src").join(file))?;
        assert!(definition.is_match(&text), "{file} defines no trait");
        for found in definition.captures_iter(&text) {
            for method in method_with_body.captures_iter(&found[2]) {
                defaults.push(format!("{}::{}", &found[1], &method[1]));
            }
        }
    }
    assert!(defaults.is_empty(), "move these bodies to `ports/site/fallbacks.rs`: {defaults:?}");
    Ok(())
}
