//! Golden tests: `tests/scripts/*.txt` are human-readable transcripts of the state machines' inputs and outputs.
//!
//! An unindented line is an input. The indented lines below it are the resulting effects, followed by the next timer if
//! it changed. `+5s` advances the time. `== title` starts a new case with a new state machine, and `#` starts a
//! comment. The first word of the file name selects the state machine.
//!
//! `UPDATE=1 cargo test -p atoll-protocol --test scripts` writes the actual output to the files. Review the diff before
//! committing it.

mod script;

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

type TestResult = Result<(), Box<dyn std::error::Error>>;

#[test]
fn state_machines_match_golden_scripts() -> TestResult {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut files: Vec<PathBuf> =
        fs::read_dir(&folder)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<_>>()?;
    files.sort();
    assert!(!files.is_empty(), "no scripts in {}", folder.display());
    let update = std::env::var_os("UPDATE").is_some();
    let mut diffs = String::new();
    for path in files {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let expected = fs::read_to_string(&path)?;
        let actual = run_script(&name, &expected).map_err(|e| format!("{}: {e}", path.display()))?;
        if update {
            fs::write(&path, actual)?;
        } else if actual != expected {
            write_first_difference(&path, &expected, &actual, &mut diffs)?;
        }
    }
    if diffs.is_empty() { Ok(()) } else { Err(format!("{diffs}\nUPDATE=1 rewrites the scripts").into()) }
}

/// Runs a script and returns its text with the actual output.
fn run_script(name: &str, text: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut subject = script::subject(name)?;
    let mut last_wake = None;
    for (line_index, line) in text.lines().enumerate() {
        if line.starts_with(' ') {
            continue;
        }
        out.push_str(line);
        out.push('\n');
        if line.starts_with("==") {
            subject = script::subject(name)?;
            last_wake = None;
        } else if !line.is_empty() && !line.starts_with('#') {
            let effects = subject.input(line).map_err(|e| format!("line {}: {line}: {e}", line_index + 1))?;
            let wake = subject.wake_at();
            let changed = (wake != last_wake).then(|| wake.map_or("(no alarm)".into(), |t| format!("(alarm at {t})")));
            for line in effects.into_iter().chain(changed) {
                writeln!(out, "    {line}").map_err(|e| e.to_string())?;
            }
            last_wake = wake;
        }
    }
    Ok(out)
}

/// Writes the first difference between the expected and actual text to `out`, with context.
fn write_first_difference(path: &Path, expected: &str, actual: &str, out: &mut String) -> std::fmt::Result {
    let expected: Vec<&str> = expected.lines().collect();
    let actual: Vec<&str> = actual.lines().collect();
    let common_lines = expected.iter().zip(&actual).take_while(|(w, p)| w == p).count();
    writeln!(out, "{}:{}", path.display(), common_lines + 1)?;
    for line in &expected[common_lines.saturating_sub(4)..common_lines] {
        writeln!(out, "      {line}")?;
    }
    for (label, lines) in [("script ", &expected), ("machine", &actual)] {
        for line in lines.iter().skip(common_lines).take(4) {
            writeln!(out, "{label} {line}")?;
        }
    }
    Ok(())
}
