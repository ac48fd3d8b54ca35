//! Refers to a replica in a request, with its table's definition if the peer may lack it.

use std::sync::atomic::Ordering;

use atoll_model::ColumnMask;
use atoll_ports::site::Replica;

use super::definitions::{MAX_ATTACHED_BYTES, NumberedDefinition};
use super::peer::Peer;
use super::wire::{Definition, JsonTable, ReplicaRef};

impl NumberedDefinition {
    /// Returns the wire reference to a replica. It includes the definition unless the node already has it.
    pub(super) fn replica_ref(&self, replica: &Replica, node: &Peer) -> ReplicaRef {
        let definition = (!self.is_sent.load(Ordering::Relaxed)).then(|| self.definition(node));
        if replica.needed != ColumnMask::ALL {
            let table = definition.and_then(Definition::table).map(JsonTable);
            return self.reference(replica, Definition::Projected(replica.needed, table));
        }
        self.reference(replica, definition.unwrap_or(Definition::None))
    }

    /// Returns a reference that the node can resolve whatever its cache has evicted.
    pub(super) fn reliable_ref(&self, replica: &Replica, node: &Peer, is_pinned: bool) -> Option<ReplicaRef> {
        if is_pinned {
            return Some(self.reference(replica, Definition::None));
        }
        let json = self.json.get_or_init(|| {
            self.definition(node).table()?.to_json().ok().filter(|json| json.len() <= MAX_ATTACHED_BYTES)
        });
        Some(self.reference(replica, Definition::Unparsed(json.clone()?)))
    }

    fn reference(&self, replica: &Replica, definition: Definition) -> ReplicaRef {
        ReplicaRef { site: replica.site, fragment: replica.fragment, table: self.number, definition }
    }

    fn definition(&self, node: &Peer) -> Definition {
        // The external members of a replica group need the list of fragments.
        if node.is_for_groups() {
            Definition::Json(Box::new((*self.table).clone()))
        } else {
            Definition::new(&self.table)
        }
    }
}
