//! Finds the files that the arguments of `atoll load` stand for: files, folders and glob patterns.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use atoll_front::copy::{Dataset, Partition};

use super::error::LoadCommandError;
use super::site;

const WILDCARDS: [char; 3] = ['*', '?', '['];

/// A file to load.
#[derive(Clone, Debug)]
pub struct InputFile {
    /// The path, `-` for standard input, or the name of files at a site.
    pub path: PathBuf,
    /// The `key=value` folders in the path, from the outermost to the innermost.
    pub partitions: Vec<Partition>,
    /// The keys that only the paths of other files of the dataset have.
    pub missing_keys: Vec<String>,
}

impl From<PathBuf> for InputFile {
    fn from(path: PathBuf) -> Self {
        InputFile { path, partitions: Vec::new(), missing_keys: Vec::new() }
    }
}

/// Expands the arguments, in order.
pub(super) fn expand(arguments: &[String]) -> Result<Vec<InputFile>, LoadCommandError> {
    let mut files = Vec::new();
    for argument in arguments {
        if argument == "-" || argument.starts_with(site::SCHEME) {
            files.push(PathBuf::from(argument).into());
            continue;
        }
        let found = find(argument).map_err(|reason| LoadCommandError::Message(format!("{argument}: {reason}")))?;
        files.extend(found);
    }
    Ok(files)
}

fn find(name: &str) -> Result<Vec<InputFile>, String> {
    let is_literal = Path::new(name).exists();
    let dataset = Dataset::new(name, if is_literal { &[] } else { &WILDCARDS });
    let matches = if is_literal { vec![PathBuf::from(name)] } else { find_matches(name)? };
    let has_folder = matches.iter().any(|path| path.is_dir());
    let mut paths = Vec::new();
    for path in matches {
        add_files(path, &mut paths)?;
    }
    // `**` matches both a folder and its contents.
    let mut seen = BTreeSet::new();
    paths.retain(|path| seen.insert(path.clone()));

    let has_partitions = paths.iter().any(|path| !dataset.partition_folders(&path.to_string_lossy()).is_empty());
    let mut files = Vec::new();
    for path in paths {
        let text = path.to_string_lossy().into_owned();
        if (has_folder || has_partitions) && !dataset.is_data(&text).map_err(|error| error.message().to_owned())? {
            continue;
        }
        let partitions = dataset.partition_folders(&text).into_iter().map(Partition::parse);
        let partitions = partitions.collect::<Result<_, _>>().map_err(|error| error.message().to_owned())?;
        files.push(InputFile { partitions, ..InputFile::from(path) });
    }
    if files.is_empty() {
        return Err(if has_folder || has_partitions { "no data files found" } else { "no such file" }.to_owned());
    }
    note_missing_keys(&mut files);
    Ok(files)
}

fn find_matches(pattern: &str) -> Result<Vec<PathBuf>, String> {
    let matches = glob::glob(pattern).map_err(|error| error.to_string())?;
    matches.collect::<Result<_, _>>().map_err(|error| error.to_string())
}

/// Appends a file, or all files below a folder in the order of their names.
fn add_files(path: PathBuf, files: &mut Vec<PathBuf>) -> Result<(), String> {
    let unreadable = |error: std::io::Error| format!("{}: {error}", path.display());
    // This also fails for a loop of symbolic links.
    if !path.metadata().map_err(unreadable)?.is_dir() {
        files.push(path);
        return Ok(());
    }
    let entries = path.read_dir().map_err(unreadable)?.map(|entry| entry.map(|entry| entry.path()));
    let children = entries.collect::<Result<BTreeSet<PathBuf>, _>>().map_err(unreadable)?;
    children.into_iter().try_for_each(|child| add_files(child, files))
}

fn note_missing_keys(files: &mut [InputFile]) {
    let keys_of =
        |file: &InputFile| -> BTreeSet<String> { file.partitions.iter().map(|own| own.key.clone()).collect() };
    let all: BTreeSet<String> = files.iter().flat_map(keys_of).collect();
    for file in files {
        file.missing_keys = all.difference(&keys_of(file)).cloned().collect();
    }
}
