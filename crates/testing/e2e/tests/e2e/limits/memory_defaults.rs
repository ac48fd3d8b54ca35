//! Tests that the default memory sizes are derived from the available memory, and that a server reports the sizes in
//! use.

use atoll_e2e::server::{Atoll, atoll_command};

type TestResult = Result<(), Box<dyn std::error::Error>>;

#[test]
fn atoll_config_shows_derived_and_explicit_sizes() -> TestResult {
    let flags = ["config", "--limits-total-memory", "24GiB", "--cache-columns", "100MiB"];
    let output = String::from_utf8(atoll_command()?.args(flags).output()?.stdout)?;
    for line in ["memory = \"6 GiB\"", "columns = \"100 MiB\"", "blocks = \"1536 MiB\""] {
        assert!(output.lines().any(|output| output == line), "{line} is missing from {output}");
    }
    let detected = atoll_command()?.env_remove("ATOLL_LIMITS_TOTAL_MEMORY").arg("config").output()?;
    assert!(String::from_utf8(detected.stdout)?.contains("total_memory = "));
    Ok(())
}

#[test]
fn log_reports_memory_sizes() -> TestResult {
    let atoll = Atoll::start();
    let log = std::fs::read_to_string(atoll.log())?;
    assert!(log.contains("memory sizes total=2 GiB queries=512 MiB columns=512 MiB blocks=128 MiB"), "{log}");
    Ok(())
}
