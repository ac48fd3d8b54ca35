//! The durable state of all slots, which is one value on the home site. Only the coordinator changes it.
//!
//! Invariants:
//! - A slot has at most one holder, and only that holder moves its position. The position never moves back.
//! - Every change can be repeated, because a request to the coordinator may arrive twice.

use crate::cluster::term::wire::SlotHolder;
use crate::metadata::persist;
use crate::shared::context::NodeContext;
use atoll_model::{Error, ErrorKind, Result, StreamScope, StreamedTables, clock, invariant, probes};
use atoll_ports::site::Branch;
use atoll_ports::slots::{Invalidation, Lsn, MAX_SLOTS, SlotDefinition, SlotInfo, SlotTotals};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const KEY: &[u8] = b"slots";
const FORMAT: u32 = 1;

/// The number of LSNs that are reserved at a time.
const RESERVED_BYTES: u64 = 16 << 20;

/// One slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SlotRecord {
    pub(super) definition: SlotDefinition,
    holder: Option<SlotHolder>,
    inactive_since: Option<i64>,
    /// The LSN from which the stream is kept. A new slot keeps nothing while it waits for earlier writers.
    pub(super) position: Option<u64>,
    /// False until the position is the slot's start.
    is_started: bool,
    pub(super) invalidation: Option<Invalidation>,
    #[serde(default)]
    pub(super) totals: SlotTotals,
}

impl SlotRecord {
    pub(super) fn info(self) -> SlotInfo {
        SlotInfo {
            definition: self.definition,
            active_pid: self.holder.map(|holder| holder.pid),
            inactive_since: self.inactive_since,
            confirmed: self.position.filter(|_| self.is_started).map(Lsn),
            invalidation: self.invalidation,
            totals: self.totals,
        }
    }

    /// Removes the holder. Returns false if the slot ends with it.
    fn release(&mut self) -> bool {
        self.holder = None;
        self.inactive_since = Some(clock::now());
        self.is_started && !self.definition.is_temporary
    }
}

/// The slots, by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Registry {
    pub(super) slots: BTreeMap<String, SlotRecord>,
    /// An LSN that no stream has passed. The next one starts there, so LSNs also grow across times without slots.
    pub(super) reserved: u64,
}

impl Default for Registry {
    fn default() -> Self {
        Registry { slots: BTreeMap::new(), reserved: RESERVED_BYTES }
    }
}

impl Registry {
    pub(super) fn read(branch: &dyn Branch) -> Result<Registry> {
        Ok(persist::read(branch, "list of replication slots", KEY, FORMAT)?.unwrap_or_default())
    }

    /// Reads the latest state, on any node.
    pub(super) async fn latest(node: &NodeContext) -> Result<Registry> {
        node.role.check_majority_to("use replication slots")?;
        let branch = node.home.branch().await?;
        let mut registry = Registry::read(&*branch)?;
        registry.forget_departed(node);
        Ok(registry)
    }

    pub(super) fn write(&self, branch: &dyn Branch) -> Result<()> {
        persist::require_durable(branch)?;
        persist::write(branch, KEY, FORMAT, self)
    }

    /// Releases the slots of nodes that have stopped, and drops those of dropped databases.
    pub(super) fn forget_departed(&mut self, node: &NodeContext) {
        let catalog = node.catalog.latest();
        self.slots.retain(|_, slot| !slot.holder.is_some_and(|holder| has_ended(node, holder)) || slot.release());
        self.slots.retain(|_, slot| catalog.databases().contains_key(&slot.definition.database));
    }

    pub(super) fn create(&mut self, definition: &SlotDefinition, holder: SlotHolder) -> Result<()> {
        let name = &definition.name;
        match self.slots.get(name) {
            Some(slot) if slot.holder == Some(holder) => return Ok(()),
            Some(_) => {
                let message = format!("replication slot \"{name}\" already exists");
                return Err(Error::new(ErrorKind::DuplicateObject, message));
            }
            None if self.slots.len() >= MAX_SLOTS => {
                return Err(Error::new(ErrorKind::ConfigurationLimit, "all replication slots are in use")
                    .hint("Drop one with pg_drop_replication_slot()."));
            }
            None => {}
        }
        let slot = SlotRecord {
            definition: definition.clone(),
            holder: Some(holder),
            inactive_since: None,
            position: None,
            is_started: false,
            invalidation: None,
            totals: SlotTotals::default(),
        };
        self.slots.insert(name.clone(), slot);
        Ok(())
    }

    pub(super) fn acquire(&mut self, name: &str, holder: SlotHolder) -> Result<()> {
        let slot = self.slots.get_mut(name).ok_or_else(|| undefined_slot_error(name))?;
        if let Some(other) = slot.holder.filter(|other| *other != holder) {
            probes::rare("slots: a slot is held by another session");
            let message = format!("replication slot \"{name}\" is active for PID {}", other.pid);
            return Err(Error::new(ErrorKind::ObjectInUse, message));
        }
        slot.holder = Some(holder);
        slot.inactive_since = None;
        Ok(())
    }

    /// Makes a new slot keep the stream from `lsn`, which is at or before its start.
    pub(super) fn pin(&mut self, name: &str, holder: SlotHolder, lsn: u64) -> Result<()> {
        let slot = self.held(name, holder)?;
        if !slot.is_started {
            slot.position = slot.position.max(Some(lsn));
        }
        Ok(())
    }

    /// Moves a valid slot's position forward, which also completes its creation. Returns the position.
    pub(super) fn confirm(&mut self, name: &str, holder: SlotHolder, lsn: u64) -> Result<u64> {
        let position = self.position(name, holder)?.max(lsn);
        let slot = self.held(name, holder)?;
        slot.position = Some(position);
        slot.is_started = true;
        Ok(position)
    }

    /// Records a slot's totals, unless later ones are known.
    pub(super) fn raise_totals(&mut self, name: &str, holder: SlotHolder, totals: SlotTotals) -> Result<()> {
        let slot = self.held(name, holder)?;
        slot.totals = totals.max(slot.totals);
        Ok(())
    }

    /// Returns the position of a valid slot.
    pub(super) fn position(&mut self, name: &str, holder: SlotHolder) -> Result<u64> {
        let slot = self.held(name, holder)?;
        let detail = match slot.invalidation {
            None => return Ok(slot.position.unwrap_or_default()),
            Some(Invalidation::ExceededLimit) => "This slot has been invalidated because it exceeded slot_disk_limit.",
            Some(Invalidation::LostChanges) => "This slot has been invalidated because changes were lost.",
        };
        let message = format!("can no longer get changes from replication slot \"{name}\"");
        Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .detail(detail)
            .hint("Drop the slot, and copy the tables again with a new one."))
    }

    /// Releases a slot, if `holder` still holds it.
    pub(super) fn release(&mut self, name: &str, holder: SlotHolder) {
        if self.held(name, holder).is_ok_and(|slot| !slot.release()) {
            self.slots.remove(name);
        }
    }

    pub(super) fn remove(&mut self, name: &str, holder: SlotHolder) -> Result<()> {
        if self.slots.contains_key(name) {
            self.held(name, holder)?;
            self.slots.remove(name);
        }
        Ok(())
    }

    fn held(&mut self, name: &str, holder: SlotHolder) -> Result<&mut SlotRecord> {
        self.slots.get_mut(name).filter(|slot| slot.holder == Some(holder)).ok_or_else(|| {
            let message = format!("replication slot \"{name}\" is no longer held by this session");
            Error::new(ErrorKind::NotInPrerequisiteState, message)
        })
    }

    /// Invalidates those valid slots that have a position and satisfy a condition. Returns their names.
    pub(super) fn invalidate(
        &mut self,
        cause: Invalidation,
        applies: impl Fn(&SlotDefinition, u64) -> bool,
    ) -> Vec<String> {
        let mut names = vec![];
        for (name, slot) in &mut self.slots {
            if slot.invalidation.is_none() && slot.position.is_some_and(|position| applies(&slot.definition, position))
            {
                slot.invalidation = Some(cause);
                names.push(name.clone());
            }
        }
        names
    }

    /// Lets the stream advance to `lsn`.
    pub(super) fn reserve(&mut self, lsn: u64) {
        let step = probes::threshold("slots: reserved bytes", 4096, RESERVED_BYTES);
        self.reserved = self.reserved.max(lsn.next_multiple_of(step));
    }

    /// Checks the rules for a change of the registry.
    pub(super) fn check_follows(&self, earlier: &Registry) {
        invariant!(earlier.reserved <= self.reserved, "reserved positions stay reserved");
        for (name, slot) in &self.slots {
            let Some(old) = earlier.slots.get(name) else { continue };
            invariant!(old.position <= slot.position, "the position of slot {name} never moves back");
            invariant!(old.invalidation.is_none() || slot.invalidation.is_some(), "slot {name} stays invalid");
            let has_moved = old.position != slot.position;
            invariant!(!has_moved || old.holder.is_some(), "only a holder moves slot {name}");
        }
    }

    fn valid(&self) -> impl Iterator<Item = &SlotRecord> {
        self.slots.values().filter(|slot| slot.invalidation.is_none())
    }

    /// Returns the lowest position of a valid slot.
    pub(super) fn oldest_position(&self) -> Option<u64> {
        self.valid().filter_map(|slot| slot.position).min()
    }

    /// Returns the positions of the valid slots.
    pub(super) fn positions(&self) -> Vec<u64> {
        self.valid().filter_map(|slot| slot.position).collect()
    }

    /// Returns the tables that the valid slots need.
    pub(super) fn scope(&self) -> StreamScope {
        let mut scope = StreamScope::new();
        for slot in self.valid() {
            let needed = needed_tables(&slot.definition);
            let tables = scope.entry(slot.definition.database).or_insert(needed);
            *tables = needed.max(*tables);
        }
        scope
    }
}

/// Returns true if the incarnation of a holder has stopped or left the term.
pub(super) fn has_ended(node: &NodeContext, holder: SlotHolder) -> bool {
    match &node.role.term {
        Some(term) => term.watch_view().borrow().has_ended(holder.node),
        None => holder.node != node.coordinator.me(),
    }
}

pub(super) fn needed_tables(definition: &SlotDefinition) -> StreamedTables {
    if definition.needs_all_tables { StreamedTables::All } else { StreamedTables::Published }
}

pub(super) fn undefined_slot_error(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("replication slot \"{name}\" does not exist"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{DatabaseId, NodeId};
    use atoll_protocol::Incarnation;

    #[test]
    fn repeated_and_late_requests_change_nothing() -> Result<()> {
        let node = Incarnation { node: NodeId(1), number: 1 };
        let [first, second] = [1, 2].map(|token| SlotHolder { node, token, pid: 7 });
        let definition = SlotDefinition {
            name: "s".into(),
            database: DatabaseId::DEFAULT,
            plugin: "pgoutput".into(),
            needs_all_tables: false,
            is_temporary: false,
        };
        let mut registry = Registry::default();
        for _ in 0..2 {
            registry.create(&definition, first)?;
            registry.pin("s", first, 10)?;
            assert_eq!(registry.confirm("s", first, 20)?, 20);
        }
        registry.pin("s", first, 30)?;
        assert_eq!(registry.confirm("s", first, 15)?, 20);
        assert_eq!(registry.acquire("s", second).map_err(|error| error.kind()), Err(ErrorKind::ObjectInUse));
        registry.release("s", first);
        registry.acquire("s", second)?;
        let before = registry.clone();
        registry.release("s", first);
        assert!(registry.confirm("s", first, 40).is_err() && registry.remove("s", first).is_err());
        assert_eq!(registry, before);
        Ok(())
    }
}
