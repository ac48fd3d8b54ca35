//! The *families* of sharded tables whose shard keys Atoll has chosen. Their keys have related values, and equal values
//! belong in the same default group.
//!
//! A table of a family is split and moved like any other. Both give its fragments new IDs. Where the tables disagree
//! about a value's group, the newest fragment therefore has the latest decision, and the other tables follow it.
//!
//! Invariant: only the speed of transactions depends on a family. Unlike co-located tables, its tables may be apart.

use crate::{Catalog, ColumnId, Fragment, FragmentBounds, Fragmentation, RelationId, RepartitionOp, SiteId, Table};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Identifies a family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FamilyId {
    /// The number of columns in the shard keys. A founder that gets a shorter key starts another family.
    pub key_length: usize,
    /// The table that was sharded first. It may have been dropped.
    pub founder: RelationId,
    /// The oldest group of the tables' locality, if they have one. No table follows another into or out of a region.
    pub locality: Option<SiteId>,
}

/// A table of a family, with the layout that it has or is changing to.
#[derive(Clone, Copy, Debug)]
pub struct FamilyMember<'a> {
    /// The table.
    pub table: &'a Table,
    /// Its family.
    pub family: FamilyId,
    /// Its shard key.
    pub key: &'a [ColumnId],
    /// Its fragments.
    pub fragments: &'a [Fragment],
}

/// The tables of one family.
#[derive(Debug)]
pub struct Family<'a> {
    /// The tables, in the order of their IDs. Never empty.
    pub members: Vec<FamilyMember<'a>>,
    /// For each modulus and remainder, the newest fragment that is in a default group.
    newest: BTreeMap<(u32, u32), &'a Fragment>,
    catalog: &'a Catalog,
}

/// A repartition by which a table follows its family.
#[derive(Debug)]
pub struct Realignment<'a> {
    /// The table.
    pub table: &'a Table,
    /// The fragment that is out of place.
    pub fragment: &'a Fragment,
    /// A move or a split.
    pub operation: RepartitionOp,
    /// The groups that will store the fragment's rows.
    pub groups: Vec<SiteId>,
}

queries! {
    /// Queries about families of tables.
    families: Families
}

impl<'a> Families<'a> {
    /// Returns `None` unless a table is sharded, or being sharded, by a key that Atoll has chosen.
    pub fn member(self, table: &'a Table) -> Option<FamilyMember<'a>> {
        let target = table.target_layout();
        let allocation = target.map(|layout| &layout.allocation).or_else(|| self.catalog.allocations.get(&table.id))?;
        let founder = allocation.family?;
        let Fragmentation::Hash(key) = target.map_or(&table.fragmentation, |layout| &layout.fragmentation) else {
            return None;
        };
        let has_new_fragments = target.is_some() && !table.target_fragments().is_empty();
        let fragments = if has_new_fragments { table.target_fragments() } else { &table.fragments[..] };
        let family = FamilyId { key_length: key.len(), founder, locality: self.oldest_group(allocation.locality()) };
        Some(FamilyMember { table, family, key, fragments })
    }

    /// Returns the [`FamilyId::locality`] of the families that a table can join.
    pub fn locality_of(self, table: &Table) -> Option<SiteId> {
        self.oldest_group(self.catalog.placement().locality_of_table(table))
    }

    fn oldest_group(self, locality: Option<crate::Locality>) -> Option<SiteId> {
        self.catalog.sites.groups_of(Some(&locality?)).first().map(|group| group.id)
    }

    /// Returns true if Atoll has sharded a table by other columns than its storage key. DDL that such a shard key would
    /// obstruct must replace it.
    pub fn has_chosen_key(self, table: &Table) -> bool {
        self.catalog.allocations.get(&table.id).is_some_and(|allocation| allocation.family.is_some())
            && table.fragmentation.columns() != table.key
    }

    /// Returns all families, including those of one table.
    pub fn all(self) -> BTreeMap<FamilyId, Family<'a>> {
        let mut families: BTreeMap<FamilyId, Family<'a>> = BTreeMap::new();
        for member in self.catalog.tables.values().filter_map(|table| self.member(table)) {
            let empty = || Family { members: vec![], newest: BTreeMap::new(), catalog: self.catalog };
            families.entry(member.family).or_insert_with(empty).add(member);
        }
        families
    }

    /// Returns the groups of the two halves of a fragment, if the table's family has already divided its values.
    pub(crate) fn groups_of_halves(self, table: &'a Table, fragment: &Fragment) -> Option<Vec<SiteId>> {
        let id = self.member(table)?.family;
        self.all().get(&id)?.groups_of_halves(fragment)
    }
}

impl<'a> Family<'a> {
    fn add(&mut self, member: FamilyMember<'a>) {
        self.members.push(member);
        for fragment in member.fragments {
            let Some(class) = self.class_in_default_group(fragment) else { continue };
            let newest = self.newest.entry(class).or_insert(fragment);
            if fragment.id > newest.id {
                *newest = fragment;
            }
        }
    }

    /// Returns the table with the most fragments, which represents the family.
    pub fn finest(&self) -> FamilyMember<'a> {
        let finest = self.members.iter().min_by_key(|member| Reverse(member.fragments.len()));
        *finest.expect("a family has a member")
    }

    /// Returns the group in which the family stores the values of a hash fragment.
    pub fn group_of(&self, bounds: &FragmentBounds) -> Option<SiteId> {
        self.group_of_class(class_of(bounds)?)
    }

    /// Returns true while the fragments of one of the tables are being replaced.
    pub fn is_changing(&self) -> bool {
        self.members.iter().any(|member| member.table.change_id().is_some())
    }

    /// Returns a step for each fragment that has values in another group than the family. Each step needs a new plan.
    pub fn realignments(&self) -> Vec<Realignment<'a>> {
        let members = self.members.iter().filter(|_| self.members.len() > 1);
        let fragments = members.flat_map(|member| member.fragments.iter().map(|fragment| (member.table, fragment)));
        fragments.filter_map(|(table, fragment)| self.realignment(table, fragment)).collect()
    }

    fn realignment(&self, table: &'a Table, fragment: &'a Fragment) -> Option<Realignment<'a>> {
        let class = self.class_in_default_group(fragment)?;
        let name = || fragment.name.clone();
        if let Some(groups) = self.groups_of_halves(fragment) {
            let operation = RepartitionOp::Split { fragment: name(), at: None };
            return Some(Realignment { table, fragment, operation, groups });
        }
        let group = self.group_of_class(class).filter(|group| fragment.replicas != [*group])?;
        let operation = RepartitionOp::Move { fragment: name(), to: self.catalog.sites.name_of(group) };
        Some(Realignment { table, fragment, operation, groups: vec![group] })
    }

    /// Returns `None` unless the latest decision about a fragment's values concerns only some of them, and a decision
    /// since its creation has put some in another group.
    fn groups_of_halves(&self, fragment: &Fragment) -> Option<Vec<SiteId>> {
        let (modulus, remainder) = class_of(&fragment.bounds)?;
        let newer = || self.overlapping((modulus, remainder)).filter(|(_, other)| other.id > fragment.id);
        let ((latest_modulus, _), _) = newer().max_by_key(|(_, other)| other.id)?;
        if latest_modulus <= modulus || newer().all(|(_, other)| other.replicas == fragment.replicas) {
            return None;
        }
        let doubled = modulus.checked_mul(2)?;
        [remainder, remainder + modulus].into_iter().map(|half| self.group_of_class((doubled, half))).collect()
    }

    fn group_of_class(&self, class: (u32, u32)) -> Option<SiteId> {
        let (_, newest) = self.overlapping(class).max_by_key(|(_, fragment)| fragment.id)?;
        newest.replicas.first().copied()
    }

    /// Returns the newest fragments that contain a class of hash values, or lie within it.
    fn overlapping(&self, class: (u32, u32)) -> impl Iterator<Item = ((u32, u32), &'a Fragment)> {
        let all = self.newest.iter().map(|(own, fragment)| (*own, *fragment));
        all.filter(move |(own, _)| contains(*own, class) || contains(class, *own))
    }

    /// A fragment that a statement has put on another site neither leads nor follows.
    fn class_in_default_group(&self, fragment: &Fragment) -> Option<(u32, u32)> {
        let [group] = fragment.replicas[..] else { return None };
        let is_regional = self.members.first().is_some_and(|member| member.family.locality.is_some());
        let sites = &self.catalog.sites;
        class_of(&fragment.bounds)
            .filter(|_| sites.is_default_group(group) && sites.region_of(group).is_some() == is_regional)
    }
}

/// Returns the modulus and the remainder of a hash fragment.
fn class_of(bounds: &FragmentBounds) -> Option<(u32, u32)> {
    match *bounds {
        FragmentBounds::Hash { modulus, remainder } => Some((modulus, remainder)),
        _ => None,
    }
}

fn contains((modulus, remainder): (u32, u32), (inner_modulus, inner_remainder): (u32, u32)) -> bool {
    inner_modulus.is_multiple_of(modulus) && inner_remainder % modulus == remainder
}
