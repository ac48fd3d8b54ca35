//! Finds the files at a site that the name of a file, a folder or a pattern stands for.
//!
//! Invariant: no name, however it is spelled, finds an object that has a [`path_problem`].

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::dataset::Dataset;
use atoll_ports::objects::{ObjectEntry, ObjectStore};
use futures::TryStreamExt as _;

/// Maximum number of files that a name may stand for.
const MAX_FILES: usize = 10_000;

/// The files that a name stands for.
pub(super) struct Listing {
    /// At least one file, in the order of their names.
    pub(super) entries: Vec<ObjectEntry>,
    pub(super) dataset: Dataset,
    /// True for a folder, and for files in partition folders. Hidden files are then left out.
    pub(super) is_dataset: bool,
}

/// Returns the reason why COPY must not access a path.
pub(super) fn path_problem(path: &str) -> Option<&'static str> {
    if path.split('/').any(|part| matches!(part.trim(), "" | "." | "..")) {
        Some("No part of a path can be empty, \".\" or \"..\".")
    } else if path.contains(|c: char| c == '\\' || c.is_control()) {
        Some("A path cannot contain a backslash or a control character.")
    } else if !path.contains(['/', '.']) {
        Some("Names without a directory or an extension are reserved for blobs.")
    } else if path.starts_with("server-") || path.ends_with(".part") {
        Some("Names that start with \"server-\" or end in \".part\" are reserved.")
    } else {
        None
    }
}

pub(super) fn invalid_name(path: &str, problem: &'static str) -> Error {
    Error::new(ErrorKind::InvalidName, format!("invalid file name \"{path}\"")).detail(problem)
}

pub(super) async fn list(store: &dyn ObjectStore, name: &str) -> Result<Listing> {
    let dataset = Dataset::new(name, &['*']);
    let file = if name.contains('*') || path_problem(name).is_some() { None } else { find_file(store, name).await? };
    let mut is_folder = name.ends_with('/') || !name.contains('*');
    let mut entries = Vec::new();
    // Some programs mark a folder with an empty object of the same name.
    if file.as_ref().is_none_or(|file| file.bytes == 0) {
        let pattern = if is_folder { format!("{}/**", name.trim_end_matches('/')) } else { name.to_owned() };
        entries = find_matches(store, &pattern).await?;
    }
    if let Some(file) = file.filter(|_| entries.is_empty()) {
        entries.push(file);
        is_folder = false;
    }
    let is_dataset = is_folder || entries.iter().any(|entry| !dataset.partition_folders(&entry.name).is_empty());
    let mut data = Vec::new();
    for entry in entries {
        if !is_dataset || dataset.is_data(&entry.name)? {
            data.push(entry);
        }
    }
    if data.is_empty() {
        return Err(not_found(name));
    }
    data.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Listing { entries: data, dataset, is_dataset })
}

fn not_found(name: &str) -> Error {
    match path_problem(name).filter(|_| !name.ends_with('/')) {
        Some(problem) => invalid_name(name, problem),
        None => Error::new(ErrorKind::UndefinedFile, format!("file \"{name}\" does not exist"))
            .hint("The path is relative to the option \"prefix\" of the site."),
    }
}

/// Returns the object with exactly this name.
pub(super) async fn find_file(store: &dyn ObjectStore, name: &str) -> Result<Option<ObjectEntry>> {
    let mut listing = store.list(name);
    while let Some(entry) = listing.try_next().await? {
        if entry.name == name {
            return Ok(Some(entry));
        }
    }
    Ok(None)
}

async fn find_matches(store: &dyn ObjectStore, pattern: &str) -> Result<Vec<ObjectEntry>> {
    let mut listing = store.list(pattern.split('*').next().unwrap_or_default());
    let mut found = Vec::new();
    while let Some(entry) = listing.try_next().await? {
        if matches_path(pattern, &entry.name) && path_problem(&entry.name).is_none() {
            found.push(entry);
        }
        if found.len() > MAX_FILES {
            let message = format!("more than {MAX_FILES} files match \"{pattern}\"");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
    }
    Ok(found)
}

/// Within a part of the path, `*` matches any characters. The part `**` matches any number of parts.
fn matches_path(pattern: &str, path: &str) -> bool {
    let pattern: Vec<&str> = pattern.split('/').collect();
    let path: Vec<&str> = path.split('/').collect();
    matches(&pattern, &path, "**", |own, part| matches(own.as_bytes(), part.as_bytes(), b'*', |a, b| a == b))
}

/// Matches items against a pattern in which `wildcard` stands for any number of them.
fn matches<T: Copy + PartialEq>(pattern: &[T], items: &[T], wildcard: T, is_match: impl Fn(T, T) -> bool) -> bool {
    let mut pieces = pattern.split(|own| *own == wildcard);
    let is_piece = |piece: &[T], items: &[T]| {
        piece.len() == items.len() && piece.iter().zip(items).all(|(own, item)| is_match(*own, *item))
    };
    let first = pieces.next().unwrap_or_default();
    let Some(last) = pieces.next_back() else { return is_piece(first, items) };
    let Some(end) = items.len().checked_sub(last.len()).filter(|end| *end >= first.len()) else { return false };
    // The earliest match of each piece leaves the most room for the next ones.
    let middle = pieces.filter(|piece| !piece.is_empty()).try_fold(&items[first.len()..end], |rest, piece| {
        let start = rest.windows(piece.len()).position(|window| is_piece(piece, window))?;
        Some(&rest[start + piece.len()..])
    });
    middle.is_some() && is_piece(first, &items[..first.len()]) && is_piece(last, &items[end..])
}

#[cfg(test)]
mod tests {
    use super::matches_path;

    #[test]
    fn only_the_double_wildcard_crosses_folders() {
        for (pattern, matching, other) in [
            ("a/*.csv", "a/.csv", "a/b/c.csv"),
            ("a/*/*.csv", "a/b/c.csv", "a/c.csv"),
            ("a/x*y*yx", "a/xyyx", "a/xyx"),
            ("a/**/*.csv", "a/c.csv", "b/c.csv"),
            ("a/**/k=*/**", "a/b/c/k=1/d/e", "a/b/j=1/d"),
            ("a/?[b]*", "a/?[b]", "a/xb"),
        ] {
            assert!(matches_path(pattern, matching) && !matches_path(pattern, other), "{pattern}");
        }
    }
}
