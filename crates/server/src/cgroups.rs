//! Finds the control groups whose limits apply to this process.
//!
//! Invariant: a file that cannot be read counts as empty, so an unknown limit is no limit.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the directories of this process's cgroups for a controller, and of their visible ancestors. `root` contains
/// the `/proc` and cgroup file systems.
pub(crate) fn directories(root: &Path, controller: &str) -> Vec<PathBuf> {
    let cgroups = read(&root.join("proc/self/cgroup"));
    let mounts = read(&root.join("proc/self/mountinfo"));
    mounts.lines().filter_map(|mount| in_hierarchy(root, controller, mount, &cgroups)).flatten().collect()
}

/// Returns the directories in one mounted hierarchy. `mount` is a line of `mountinfo`.
fn in_hierarchy(root: &Path, controller: &str, mount: &str, cgroups: &str) -> Option<Vec<PathBuf>> {
    let has_controller = |controllers: &str| controllers.split(',').any(|name| name == controller);
    let (location, file_system) = mount.split_once(" - ")?;
    let is_v2 = match file_system.split(' ').collect::<Vec<_>>().as_slice() {
        ["cgroup2", ..] => true,
        ["cgroup", _, options] if has_controller(options) => false,
        _ => return None,
    };
    let cgroup_path = cgroups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let is_match = if is_v2 { controllers.is_empty() } else { has_controller(controllers) };
        is_match.then_some(path)
    })?;
    // In a container, the mount may show only a subtree of the hierarchy.
    let mut fields = location.split(' ').skip(3);
    let subtree = fields.next()?;
    let mount_point = root.join(fields.next()?.trim_start_matches('/'));
    let directory = mount_point.join(Path::new(cgroup_path).strip_prefix(subtree).ok()?);
    Some(directory.ancestors().take_while(|group| group.starts_with(&mount_point)).map(Path::to_path_buf).collect())
}

/// Returns a file's content, or an empty string if it cannot be read.
pub(crate) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns the number that follows `name` at the start of a line.
pub(crate) fn number_after(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}
