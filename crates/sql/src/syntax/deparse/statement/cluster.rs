//! Atoll's own statements: sites, fragments, nodes, endpoints and consumers.
//!
//! Invariant: a body is written in dollar quotes with a tag that it does not contain.

use super::phrases::{when, write_name, write_parenthesized};
use crate::syntax::deparse::{Commas, Quoted, quote_literal, separated, write_if, write_optional};
use crate::syntax::tree::{
    ClusterOperation, ConsumerAction, CreateConsumer, CreateEndpoint, DataLossScope, EndpointName, FragmentName,
    ImportFilter, ImportForeignSchema, Phrase,
};
use atoll_model::quote;
use std::fmt::{self, Display, Formatter};

const NO_WAIT: &str = " WITH (wait = false)";

impl Display for ClusterOperation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::MoveFragment { fragment, from, to, wait } => {
                write!(f, "MOVE FRAGMENT {fragment}")?;
                write_name(f, " FROM ", from)?;
                write!(f, " TO {}{}", Quoted(to), when(!wait, NO_WAIT))
            }
            Self::ChangeLayout(change) => change.fmt(f),
            Self::CancelLayoutChange(table) => write!(f, "CANCEL LAYOUT CHANGE OF TABLE {table}"),
            Self::CancelMove(fragment) => write!(f, "CANCEL MOVE OF FRAGMENT {fragment}"),
            Self::RebuildFragment { fragment, site, wait } => {
                write!(f, "REBUILD FRAGMENT {fragment} AT {}{}", Quoted(site), when(!wait, NO_WAIT))
            }
            Self::ReopenSite { group, member, accepts_loss } => {
                write!(f, "REOPEN SITE {} FROM {}", Quoted(group), Quoted(member))?;
                write_if(f, *accepts_loss, " ACCEPT DATA LOSS")
            }
            Self::AcceptDataLoss(scope) => write!(f, "ACCEPT DATA LOSS {scope}"),
            Self::SplitFragment { fragment, at } => {
                write!(f, "SPLIT FRAGMENT {fragment}")?;
                write_parenthesized(f, " AT ", at)
            }
            Self::SplitHotFragments(table) => {
                f.write_str("SPLIT HOT FRAGMENTS")?;
                write_optional(f, " OF ", table.as_ref())
            }
            Self::MergeFragments { first, second, table } => {
                write!(f, "MERGE FRAGMENTS {}, {}", Quoted(first), Quoted(second))?;
                write_name(f, " OF ", table)
            }
            Self::SaltKey { table, key, buckets } => {
                write!(f, "ALTER TABLE {table} SALT KEY ({}) INTO {buckets} BUCKETS", Commas(key))
            }
            Self::UnsaltKey { table, key } => write!(f, "ALTER TABLE {table} UNSALT KEY ({})", Commas(key)),
            Self::Backup(action, location) => super::backup::write_operation(f, action, location),
            Self::Standby(action) => super::backup::write_standby(f, action),
            Self::ResetFragmentStatistics => f.write_str("RESET FRAGMENT STATISTICS"),
            Self::SetSetting(name, value) => write!(f, "ALTER CLUSTER SET {} = {}", Quoted(name), quote_literal(value)),
            Self::ResetSetting(Some(name)) => write!(f, "ALTER CLUSTER RESET {}", Quoted(name)),
            Self::ResetSetting(None) => f.write_str("ALTER CLUSTER RESET ALL"),
            Self::AddNode(address) => write!(f, "ADD NODE {}", quote_literal(address)),
            Self::DrainNode { node, wait } => write!(f, "DRAIN NODE {node}{}", when(!wait, NO_WAIT)),
            Self::RemoveNode { node, wait } => write!(f, "REMOVE NODE {node}{}", when(!wait, NO_WAIT)),
            Self::Rebalance { wait } => write!(f, "REBALANCE{}", when(!wait, NO_WAIT)),
            Self::Verify(tables) if tables.is_empty() => f.write_str("VERIFY ALL"),
            Self::Verify(tables) => write!(f, "VERIFY TABLE {}", Commas(tables)),
        }
    }
}

impl Display for FragmentName {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Quoted(&self.name).fmt(f)?;
        write_name(f, " OF ", &self.table)
    }
}

impl Display for DataLossScope {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            DataLossScope::Fragment { fragment, using } => {
                write!(f, "FOR FRAGMENT {fragment}")?;
                write_name(f, " USING ", using)
            }
            DataLossScope::Table(table) => write!(f, "FOR TABLE {}", Quoted(table)),
            DataLossScope::Site(site) => write!(f, "ON SITE {}", Quoted(site)),
            DataLossScope::Region(region) => write!(f, "IN REGION {}", Quoted(region)),
        }
    }
}

impl Display for ImportForeignSchema {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "IMPORT FOREIGN SCHEMA {}", Quoted(&self.schema))?;
        match &self.tables {
            ImportFilter::All => {}
            ImportFilter::LimitTo(tables) => write_parenthesized(f, " LIMIT TO ", tables)?,
            ImportFilter::Except(tables) => write_parenthesized(f, " EXCEPT ", tables)?,
        }
        write!(f, " FROM SERVER {}", Quoted(&self.server))?;
        write_name(f, " INTO ", &self.into)?;
        write_parenthesized(f, " OPTIONS ", &self.options)
    }
}

impl Display for EndpointName {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method.keywords(), quote_literal(&self.path))
    }
}

impl Display for CreateEndpoint {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "CREATE{} ENDPOINT {}", when(self.or_replace, " OR REPLACE"), self.name)?;
        write_optional(f, " STATUS ", self.status)?;
        write!(f, " RETURNS {}", self.returns.keywords())?;
        write_body(f, &self.body)
    }
}

impl Display for CreateConsumer {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("CREATE")?;
        write_if(f, self.or_replace, " OR REPLACE")?;
        write!(f, " CONSUMER {} ON {}", Quoted(&self.name), self.topic)?;
        write_body(f, &self.body)
    }
}

fn write_body(f: &mut Formatter<'_>, body: &str) -> fmt::Result {
    write!(f, " AS {}", quote::dollar_string(body, ""))
}

impl Display for ConsumerAction {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            ConsumerAction::Retry => f.write_str("RETRY"),
            ConsumerAction::Restart => f.write_str("RESTART"),
            ConsumerAction::Seek(offsets) => {
                f.write_str("SEEK ")?;
                separated(f, offsets, ", ", |f, (partition, offset)| write!(f, "PARTITION {partition} TO {offset}"))
            }
        }
    }
}
