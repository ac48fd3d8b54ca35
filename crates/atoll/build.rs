//! Passes the Git commit and the optimization status to the binary.
//!
//! Invariant: only files that exist are watched, because Cargo reruns a script on every build if one is missing.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The Git directory, relative to this package. Naming it explicitly keeps git from finding an unrelated repository
/// that encloses a source archive.
const GIT_DIR: &str = "../../.git";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=ATOLL_COMMIT");

    // PROFILE is "release" for every profile that inherits from it. OPT_LEVEL would describe this crate alone.
    println!("cargo::rustc-check-cfg=cfg(optimized)");
    if env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!("cargo::rustc-cfg=optimized");
    }

    let commit = env::var("ATOLL_COMMIT").ok().and_then(|commit| first_line(&commit)).or_else(commit_from_git);
    let suffix = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=VERSION_WITH_COMMIT={}{suffix}", env!("CARGO_PKG_VERSION"));
}

/// Returns the commit that is checked out, and watches the files that change with it.
fn commit_from_git() -> Option<String> {
    let commit = git(&["rev-parse", "--short", "HEAD"])?;
    for path in ["HEAD", "reftable"].into_iter().filter_map(git_path).filter(|path| path.exists()) {
        watch(&path);
    }
    // A branch whose ref is in `packed-refs` has no file until the next commit creates one, so watch its directory
    // instead.
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]).and_then(|branch| git_path(&branch));
    if let Some(path) = branch.as_deref().and_then(|path| path.ancestors().find(|path| path.exists())) {
        watch(path);
    }
    Some(commit)
}

fn watch(path: &Path) {
    println!("cargo::rerun-if-changed={}", path.display());
}

/// Returns the path of a file in the Git directory. For a linked worktree, some of these files are in the main
/// checkout's Git directory.
fn git_path(name: &str) -> Option<PathBuf> {
    git(&["rev-parse", "--git-path", name]).map(PathBuf::from)
}

/// Runs git and returns its output, or `None` if git or the repository is missing.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(["--git-dir", GIT_DIR]).args(arguments).output().ok()?;
    if output.status.success() { first_line(&String::from_utf8_lossy(&output.stdout)) } else { None }
}

fn first_line(text: &str) -> Option<String> {
    text.trim().lines().next().map(str::to_owned)
}
