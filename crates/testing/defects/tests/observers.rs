//! Runs this program again with a dropped internal error or a caught panic, and checks how it ends.

use atoll_model::{Error, ErrorKind};
use std::process::Command;
use std::time::Duration;
use std::{env, io, thread};

const CASE: &str = "DEFECT_CASE";

/// A call through a pointer does not pass on its caller, so the error's place is in the product.
const NEW_ERROR: fn(ErrorKind, &'static str) -> Error = Error::new;

fn provoke(case: &str) {
    let _tolerance = (case == "tolerated").then(atoll_defects::tolerate);
    match case {
        "error" | "tolerated" => drop(NEW_ERROR(ErrorKind::Internal, "dropped")),
        "error of a test" => drop(Error::internal("dropped")),
        _ => drop(thread::spawn(|| Duration::MAX + Duration::MAX).join()),
    }
}

#[test]
fn hidden_defects_end_the_program() -> io::Result<()> {
    if let Ok(case) = env::var(CASE) {
        provoke(&case);
        return Ok(());
    }
    for (case, fails) in [("error", true), ("panic", true), ("tolerated", false), ("error of a test", false)] {
        let output = Command::new(env::current_exe()?).env(CASE, case).output()?;
        assert_eq!(output.status.success(), !fails, "{case}");
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains("Atoll had a defect"), fails, "{case}");
    }
    Ok(())
}
