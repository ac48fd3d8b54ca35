//! The output plugin `test_decoding`, which describes each change of any table in a line of text.

use super::plugin::{Behavior, LeafChange, Piece, Plugin, Truncation};
use super::relations::{self, Layout, LeafCache};
use crate::access::Identity;
use crate::schema::Definitions;
use atoll_model::{Result, Value};
use atoll_ports::replication::PluginOption;
use atoll_ports::slots::{ChangedTable, LogicalMessage, Lsn, SlotTransaction};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::types::{Datum, Settings, TimestampTz, Type};
use std::sync::Arc;

pub(super) struct TestDecoding {
    behavior: Behavior,
    includes_xids: bool,
    includes_timestamp: bool,
    identity: Identity,
    settings: Settings,
    /// `None` for a table whose changes are left out.
    leaves: LeafCache<Option<Arc<Leaf>>>,
}

struct Leaf {
    name: String,
    layout: Layout,
    /// What precedes the value of each field, as in ` id[integer]:`.
    labels: Vec<String>,
}

impl TestDecoding {
    pub(super) fn new(options: &[PluginOption], identity: &Identity) -> Result<Self> {
        let mut plugin = TestDecoding {
            behavior: Behavior { is_binary: false, skips_empty_transactions: false, is_local_only: false },
            includes_xids: true,
            includes_timestamp: false,
            identity: identity.clone(),
            settings: Settings::with_zone(&identity.zone),
            leaves: LeafCache::new(),
        };
        for option in options {
            match option.name.as_str() {
                "include-xids" => plugin.includes_xids = option.flag()?,
                "include-timestamp" => plugin.includes_timestamp = option.flag()?,
                "force-binary" => plugin.behavior.is_binary = option.flag()?,
                "skip-empty-xacts" => plugin.behavior.skips_empty_transactions = option.flag()?,
                "only-local" => plugin.behavior.is_local_only = option.flag()?,
                // The stream has neither rewrites nor open transactions.
                "include-rewrites" | "stream-changes" => _ = option.flag()?,
                _ => return Err(option.unknown()),
            }
        }
        Ok(plugin)
    }

    fn with_xid(&self, word: &str, transaction: &SlotTransaction) -> String {
        if self.includes_xids { format!("{word} {}", transaction.xid) } else { word.to_owned() }
    }

    /// Prints a row. Of an old one, it prints only the values of the replica identity.
    fn print(&self, leaf: &Leaf, row: &[Value], is_old: bool) -> Result<String> {
        let mut text = String::new();
        for (field, label) in leaf.layout.fields.iter().zip(&leaf.labels) {
            let value = leaf.layout.value(field, row)?;
            if !is_old || (field.is_key && !value.is_null()) {
                text.push_str(label);
                text.push_str(&literal(&value, &field.ty, &self.settings)?);
            }
        }
        Ok(text)
    }
}

impl Leaf {
    fn new(
        definitions: &Arc<Definitions>,
        identity: &Identity,
        changed: &ChangedTable,
        leaf: Option<usize>,
    ) -> Result<Option<Arc<Leaf>>> {
        if !relations::is_publishable(changed) {
            return Ok(None);
        }
        let layout = Layout::whole(definitions, identity, &changed.table, leaf)?;
        let reader = relations::reader(definitions, identity);
        let labels = layout.fields.iter().map(|field| {
            format!(" {}[{}]:", quote_identifier(&field.column.name), reader.plain_type(field.ty.reference()))
        });
        let labels = labels.collect();
        Ok(Some(Arc::new(Leaf { name: quoted_name(changed, leaf), layout, labels })))
    }
}

fn quoted_name(changed: &ChangedTable, relation: Option<usize>) -> String {
    let (schema, name) = relations::name_of(changed, relation);
    format!("{}.{}", quote_identifier(schema), quote_identifier(name))
}

fn literal(value: &Datum, ty: &Type, settings: &Settings) -> Result<String> {
    let is = |id: TypeId| ty.oid() == id.oid();
    Ok(match value {
        Datum::Null => "null".to_owned(),
        Datum::Bool(value) if is(TypeId::BOOL) => value.to_string(),
        _ if relations::NUMBERS.into_iter().any(is) => value.try_to_text(settings)?,
        _ if is(TypeId::BIT) || is(TypeId::VARBIT) => format!("B'{}'", value.try_to_text(settings)?),
        _ => format!("'{}'", value.try_to_text(settings)?.replace('\'', "''")),
    })
}

impl Plugin for TestDecoding {
    fn behavior(&self) -> Behavior {
        self.behavior
    }

    fn begin(&mut self, transaction: &SlotTransaction) -> Option<Vec<u8>> {
        Some(self.with_xid("BEGIN", transaction).into_bytes())
    }

    fn commit(&mut self, transaction: &SlotTransaction) -> Option<Vec<u8>> {
        let line = self.with_xid("COMMIT", transaction);
        if !self.includes_timestamp {
            return Some(line.into_bytes());
        }
        let time = Datum::TimestampTz(TimestampTz::from_unix_micros(transaction.committed_at));
        Some(format!("{line} (at {})", time.to_text(&self.settings)).into_bytes())
    }

    fn row(
        &mut self,
        _: Lsn,
        table: &ChangedTable,
        leaf: Option<usize>,
        change: LeafChange<'_>,
        out: &mut Vec<Piece>,
    ) -> Result<()> {
        let found = self.leaves.get(table, leaf, |definitions| Leaf::new(definitions, &self.identity, table, leaf))?;
        let Some(leaf) = found else { return Ok(()) };
        let description = match change {
            LeafChange::Insert(new) => format!("INSERT:{}", self.print(&leaf, new, false)?),
            LeafChange::Update { old, new } if leaf.layout.needs_old_row(old, new) => {
                let old = self.print(&leaf, old, true)?;
                format!("UPDATE: old-key:{old} new-tuple:{}", self.print(&leaf, new, false)?)
            }
            LeafChange::Update { new, .. } => format!("UPDATE:{}", self.print(&leaf, new, false)?),
            LeafChange::Delete(old) if leaf.layout.fields.iter().any(|field| field.is_key) => {
                format!("DELETE:{}", self.print(&leaf, old, true)?)
            }
            LeafChange::Delete(_) => "DELETE: (no-tuple-data)".to_owned(),
        };
        out.push(Piece::Change(format!("table {}: {description}", leaf.name).into_bytes()));
        Ok(())
    }

    fn truncate(&mut self, truncation: &Truncation, out: &mut Vec<Piece>) -> Result<()> {
        let emptied = relations::truncated(truncation).into_iter();
        let names: Vec<String> = emptied.map(|(changed, relation)| quoted_name(changed, relation)).collect();
        let flags = match (truncation.restarts_identity, truncation.cascades) {
            (true, true) => "restart_seqs cascade",
            (true, false) => "restart_seqs",
            (false, true) => "cascade",
            (false, false) => "(no-flags)",
        };
        if !names.is_empty() {
            out.push(Piece::Change(format!("table {}: TRUNCATE: {flags}", names.join(", ")).into_bytes()));
        }
        Ok(())
    }

    fn message(&mut self, _: Lsn, message: &LogicalMessage) -> Result<Option<Vec<u8>>> {
        let LogicalMessage { is_transactional, prefix, content, .. } = message;
        let flag = u8::from(*is_transactional);
        let start = format!("message: transactional: {flag} prefix: {prefix}, sz: {} content:", content.len());
        Ok(Some([start.as_bytes(), content.as_slice()].concat()))
    }
}
