//! Keeps log filters working when they name a module that has moved since a release.
//!
//! Invariant: a directive for a module's current name overrides one for its earlier name.

/// The earlier and the later targets of messages.
type Moves = &'static [(&'static str, &'static str)];

/// The moves of each release, oldest first. A later release may move a target again.
const MOVED: [Moves; 2] = [MOVED_IN_0_4, MOVED_IN_0_5];

const MOVED_IN_0_4: Moves = &[
    ("atoll_adapters::site::mysql::site", "atoll_adapters::site::mysql::shared"),
    ("atoll_adapters::transport::grpc", "atoll_adapters::transport::tcp"),
    ("atoll_adapters::transport::grpc::streaming", "atoll_adapters::transport::tcp::envelope"),
    ("atoll_node::allocator", "atoll_node::background::allocator"),
    ("atoll_node::catalog", "atoll_node::shared::catalog"),
    ("atoll_node::change_log", "atoll_node::shared::change_log"),
    ("atoll_node::cluster_coordinator", "atoll_node::background::cluster_coordinator"),
    ("atoll_node::deadlocks", "atoll_node::concurrency::deadlocks"),
    ("atoll_node::groups", "atoll_node::sites::groups"),
    ("atoll_node::groups::leader", "atoll_node::sites::groups::member_handle"),
    ("atoll_node::groups::replicate", "atoll_node::sites::groups::log_reader"),
    ("atoll_node::groups::rollback", "atoll_node::sites::groups::seal"),
    ("atoll_node::groups::roster", "atoll_node::sites::groups::reconfigure"),
    ("atoll_node::hosts", "atoll_node::sites::hosts"),
    ("atoll_node::leaderless", "atoll_node::sites::leaderless"),
    ("atoll_node::ownership", "atoll_node::sites::ownership"),
    ("atoll_node::publish", "atoll_node::shared::publish"),
    ("atoll_node::purge", "atoll_node::background::purge"),
    ("atoll_node::replicas", "atoll_node::background::replicas"),
    ("atoll_node::splits", "atoll_node::background::splits"),
    ("atoll_node::statistics", "atoll_node::sites::statistics"),
    ("atoll_node::term", "atoll_node::cluster::term"),
    ("atoll_peers::consensus::commit", "atoll_peers::consensus::retry"),
    ("atoll_server::cluster::term", "atoll_server::cluster::participation"),
];

const MOVED_IN_0_5: Moves = &[
    ("atoll_adapters::transport::tcp::grpc::server", "atoll_adapters::transport::tcp::server"),
    ("atoll_node::sites::groups::apply", "atoll_node::sites::groups::replication::tasks::apply"),
    ("atoll_node::sites::groups::driver", "atoll_node::sites::groups::replication::driver"),
    ("atoll_node::sites::groups::election", "atoll_node::sites::groups::host::election"),
    ("atoll_node::sites::groups::held", "atoll_node::sites::groups::transactions::held"),
    ("atoll_node::sites::groups::log_reader", "atoll_node::sites::groups::replication::log_reader"),
    ("atoll_node::sites::groups::member_handle", "atoll_node::sites::groups::replication::member_handle"),
    ("atoll_node::sites::groups::node_log", "atoll_node::sites::groups::embedded::node_log"),
    ("atoll_node::sites::groups::rebuild", "atoll_node::sites::groups::replication::tasks::rebuild"),
    ("atoll_node::sites::groups::reconfigure", "atoll_node::sites::groups::host::reconfigure"),
    ("atoll_node::sites::groups::replicate", "atoll_node::sites::groups::replication::tasks::replicate"),
    ("atoll_node::sites::groups::resolver", "atoll_node::sites::groups::host::resolver"),
    ("atoll_node::sites::groups::seal", "atoll_node::sites::groups::replication::tasks::seal"),
    ("atoll_node::sites::groups::status", "atoll_node::sites::groups::transactions::status"),
    ("atoll_node::sites::groups::supervised", "atoll_node::sites::groups::host::supervised"),
    ("atoll_node::sites::groups::switch", "atoll_node::sites::groups::upgrade"),
];

/// Adds a directive for the current target of each moved module that `filter` selects.
pub(super) fn with_current_targets(filter: &str) -> String {
    MOVED.into_iter().fold(filter.to_owned(), |filter, moves| with_later_targets(&filter, moves))
}

fn with_later_targets(filter: &str, moves: Moves) -> String {
    let mut added = Vec::new();
    for directive in filter.split(',').map(str::trim) {
        let (target, rest) = directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()));
        for &(old, new) in moves.iter().filter(|(_, new)| !new.starts_with(target)) {
            if let Some(submodule) = target.strip_prefix(old).or(old.starts_with(target).then_some("")) {
                added.push((target.len(), format!("{new}{submodule}{rest},")));
            }
        }
    }
    // The last directive for a target applies, so the most specific one must come last.
    added.sort_by_key(|(length, _)| *length);
    added.iter().map(|(_, directive)| directive.as_str()).chain([filter]).collect()
}

#[cfg(test)]
mod tests {
    use super::MOVED;
    use crate::logging::directives;
    use std::path::Path;
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    #[test]
    fn earlier_names_select_the_moved_modules() {
        let filter = directives("warn,atoll_node::groups::roster=off,atoll_node::groups=debug,atoll_node::splits::hot");
        let targets: Targets = filter.parse().expect("the filter is valid");
        for (module, is_enabled) in [
            ("sites::groups::replication::tasks::apply", true),
            ("sites::groups::host::reconfigure", false),
            ("background::splits::hot", true),
            ("background::splits::backfill", false),
        ] {
            assert_eq!(targets.would_enable(&format!("atoll_node::{module}"), &Level::DEBUG), is_enabled, "{module}");
        }
    }

    #[test]
    fn current_targets_exist() {
        let moves = MOVED.concat();
        for (_, target) in moves.iter().filter(|(_, new)| moves.iter().all(|(old, _)| old != new)) {
            let relative = target.replacen("atoll_", "../", 1).replacen("::", "/src/", 1).replace("::", "/");
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(relative);
            assert!(path.is_dir() || path.with_extension("rs").is_file(), "{target}");
        }
    }
}
