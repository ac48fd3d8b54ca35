//! Checks that the tests in `tests/rotation.txt` exist. In the turn of a missing one, no test of its subject would run.

use super::files::rust_files;
use std::{fs, io};

#[test]
fn rotation_names_existing_tests() -> io::Result<()> {
    let rotation = fs::read_to_string(atoll_e2e::repository().join("tests/rotation.txt"))?;
    let mut missing: Vec<&str> = rotation.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    assert!(!missing.is_empty());
    for path in rust_files()? {
        let file = path.with_extension("");
        let module = path.parent().filter(|_| file.ends_with("mod")).unwrap_or(file.as_path());
        let text = fs::read_to_string(&path)?;
        missing.retain(|name| {
            let (modules, function) = name.rsplit_once("::").unwrap_or(("", *name));
            !(module.ends_with(modules.replace("::", "/")) && text.contains(&format!("fn {function}(")))
        });
    }
    assert_eq!(missing, [""; 0]);
    Ok(())
}
