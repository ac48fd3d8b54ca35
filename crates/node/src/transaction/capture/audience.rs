//! Turns one write into the entries that the archive and the change stream need.
//!
//! The archive gets a write's deletes first, and an update of a key as a delete and an insert. The stream gets what
//! PostgreSQL would send. Where the two agree, as they do for most writes, they share the entries.

use super::entries::{ChangeRef, Entry, EntryEncoder, max_entry_rows};
use super::order;
use crate::transaction::placement::PlacedChange;
use atoll_model::{DatabaseId, RelationId, Result, Table};

/// Who needs the changes of a write.
#[derive(Clone, Copy, Default)]
pub(in crate::transaction) struct Audience {
    pub(super) has_archive: bool,
    /// The table's database, if the stream needs them.
    pub(super) stream: Option<DatabaseId>,
}

impl Audience {
    pub(in crate::transaction) fn is_empty(self) -> bool {
        !self.has_archive && self.stream.is_none()
    }

    /// Encodes the changes of one write. `replaced` is set if `table` is the staging table of a rewrite.
    pub(super) fn encode(
        self,
        table: &Table,
        replaced: Option<RelationId>,
        placed: &[PlacedChange],
    ) -> Result<Vec<Entry>> {
        let encoder = EntryEncoder::new(table, replaced);
        let mut entries = if self.has_archive { for_archive(&encoder, table, placed)? } else { vec![] };
        let Some(database) = self.stream else { return Ok(entries) };
        if self.has_archive && can_share(table, placed, &entries) {
            return entries.into_iter().map(|entry| entry.for_stream(database, true)).collect();
        }
        let visible = placed.iter().filter(|change| !change.is_relocation());
        let changes = visible.map(|own| (own.to.or(own.from).unwrap_or_default(), ChangeRef::of(&own.change)));
        for run in order::applicable(table, changes.collect()).chunks(max_entry_rows()) {
            // The commit is atomic, so any fragment that it writes to can record the changes of the others.
            let (fragment, _) = run[0];
            let entry = encoder.encode(fragment, run.iter().map(|(_, change)| *change).collect())?;
            entries.push(entry.for_stream(database, false)?);
        }
        Ok(entries)
    }
}

fn for_archive(encoder: &EntryEncoder, table: &Table, placed: &[PlacedChange]) -> Result<Vec<Entry>> {
    let key = table.key_positions();
    let mut ordered = Vec::with_capacity(placed.len());
    for PlacedChange { change, from, to } in placed {
        let removal = (false, from.unwrap_or_default());
        let addition = (true, to.unwrap_or_default());
        let change = ChangeRef::of(change);
        match change {
            ChangeRef::Update(old, new) if change.updates_key(&key) => {
                ordered.extend([(removal, ChangeRef::Delete(old)), (addition, ChangeRef::Insert(new))]);
            }
            ChangeRef::Delete(_) => ordered.push((removal, change)),
            _ => ordered.push((addition, change)),
        }
    }
    ordered.sort_by_key(|(group, _)| *group);
    let mut entries = vec![];
    for group in ordered.chunk_by(|a, b| a.0 == b.0).flat_map(|group| group.chunks(max_entry_rows())) {
        let ((_, fragment), _) = group[0];
        entries.push(encoder.encode(fragment, group.iter().map(|(_, change)| *change).collect())?);
    }
    Ok(entries)
}

/// Returns true if the archive's entries also suit the stream. A large write is not captured twice for its order alone.
fn can_share(table: &Table, placed: &[PlacedChange], archived: &[Entry]) -> bool {
    let keys = if placed.len() == 1 { vec![table.key_positions()] } else { order::unique_keys(table) };
    let updates_key = |own: &PlacedChange| keys.iter().any(|key| ChangeRef::of(&own.change).updates_key(key));
    let differs = |own: &PlacedChange| updates_key(own) || own.is_relocation();
    (archived.len() == 1 || placed.len() > max_entry_rows()) && !placed.iter().any(differs)
}
