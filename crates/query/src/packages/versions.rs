//! The versions of an extension, and the scripts that lead from one to another.
//!
//! Invariant: of several shortest paths, the one that PostgreSQL takes is chosen.

use std::collections::{BTreeMap, BTreeSet};

/// The graph of an extension's scripts.
#[derive(Debug, Default)]
pub struct Versions {
    /// The versions that have an installation script.
    installable: BTreeSet<String>,
    /// Each version, with those to which a script updates it.
    updates: BTreeMap<String, BTreeSet<String>>,
}

impl Versions {
    /// Builds the graph from [the names of the scripts](atoll_ports::extensions::ExtensionFiles::scripts).
    pub(super) fn new(scripts: &[String]) -> Versions {
        let mut versions = Versions::default();
        for script in scripts {
            match script.split_once("--") {
                None => {
                    versions.installable.insert(script.clone());
                    versions.updates.entry(script.clone()).or_default();
                }
                Some((_, to)) if to.contains("--") => {}
                Some((from, to)) => {
                    versions.updates.entry(from.to_owned()).or_default().insert(to.to_owned());
                    versions.updates.entry(to.to_owned()).or_default();
                }
            }
        }
        versions
    }

    /// Returns all versions that a script mentions.
    pub fn all(&self) -> Vec<&str> {
        self.updates.keys().map(String::as_str).collect()
    }

    /// Returns the shortest series of versions that starts with `from` and ends with `to`.
    pub fn update_path(&self, from: &str, to: &str) -> Option<Vec<&str>> {
        self.shortest_path(from, to, &BTreeSet::new())
    }

    /// Returns the shortest series of versions that starts with an installable one and ends with `to`.
    pub fn installation_path(&self, to: &str) -> Option<Vec<&str>> {
        let starts = self.installable.iter().rev();
        starts.filter_map(|start| self.shortest_path(start, to, &self.installable)).min_by_key(Vec::len)
    }

    /// Searches breadth first, without entering an `avoided` version.
    fn shortest_path(&self, from: &str, to: &str, avoided: &BTreeSet<String>) -> Option<Vec<&str>> {
        let start = self.updates.get_key_value(from)?.0.as_str();
        let end = self.updates.get_key_value(to)?.0.as_str();
        let mut predecessors: BTreeMap<&str, Option<&str>> = BTreeMap::from([(start, None)]);
        let mut frontier = BTreeSet::from([start]);
        while !predecessors.contains_key(end) {
            if frontier.is_empty() {
                return None;
            }
            for version in std::mem::take(&mut frontier) {
                for next in self.updates[version].iter().filter(|next| !avoided.contains(*next)) {
                    predecessors.entry(next.as_str()).or_insert_with(|| {
                        frontier.insert(next.as_str());
                        Some(version)
                    });
                }
            }
        }
        let mut path: Vec<&str> = std::iter::successors(Some(end), |version| predecessors[version]).collect();
        path.reverse();
        Some(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions(scripts: &str) -> Versions {
        Versions::new(&scripts.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn updates_take_the_shortest_path_even_through_a_downgrade() {
        let graph = versions("1 1--2 2--3 3--4 4--5 2--1 1--b 1--a a--5 b--5 5--6--7");
        assert_eq!(graph.update_path("2", "4"), Some(vec!["2", "3", "4"]));
        assert_eq!(graph.update_path("1", "5"), Some(vec!["1", "a", "5"]));
        assert_eq!(graph.update_path("2", "b"), Some(vec!["2", "1", "b"]));
        assert_eq!(graph.update_path("5", "1"), None);
        assert_eq!(graph.update_path("5", "6"), None);
    }

    #[test]
    fn installations_start_from_the_nearest_script() {
        let graph = versions("1 2 3 0--1 1--2 1--4 2--4 3--2 4--5");
        assert_eq!(graph.installation_path("2"), Some(vec!["2"]));
        assert_eq!(graph.installation_path("5"), Some(vec!["2", "4", "5"]));
        assert_eq!(graph.installation_path("0"), None);
    }
}
