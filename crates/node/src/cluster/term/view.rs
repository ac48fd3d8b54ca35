//! A node's copy of the view, the list of the term's members.
//!
//! Invariant: an incarnation that has ended never becomes a member again.

use atoll_protocol::Incarnation;

/// The members of a term.
#[derive(Clone, Debug)]
pub(crate) struct View {
    /// The members, including those that are still joining, and failed ones until they are fenced.
    pub(crate) members: Vec<Incarnation>,
    /// The members that are about to shut down.
    pub(crate) leaving: Vec<Incarnation>,
    /// The highest incarnation number that has been in the view. Incarnations join in numeric order.
    pub(crate) last_number: u32,
}

impl View {
    /// Returns true if an incarnation of this or an earlier term has been removed. It is then fenced and its lease
    /// has ended.
    pub(crate) fn has_ended(&self, incarnation: Incarnation) -> bool {
        self.has_number_ended(incarnation.number)
    }

    /// Like [`View::has_ended`], for an incarnation's number.
    pub(crate) fn has_number_ended(&self, number: u32) -> bool {
        number <= self.last_number && self.members.iter().all(|member| member.number != number)
    }

    /// Counts the numbers that have ended. Two views of a term with the same count have the same such numbers.
    pub(crate) fn ended_count(&self) -> u32 {
        self.last_number.saturating_sub(self.members.len() as u32)
    }

    /// Replaces the members. A new coordinator may still list one that its predecessor has removed.
    pub(super) fn update(&mut self, mut members: Vec<Incarnation>) {
        members.retain(|member| !self.has_ended(*member));
        self.leaving.retain(|member| members.contains(member));
        self.last_number = members.iter().map(|member| member.number).fold(self.last_number, u32::max);
        self.members = members;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;

    #[test]
    fn removed_member_does_not_return() {
        let [a, b, c] = [1, 2, 3].map(|node| Incarnation { node: NodeId(node), number: u32::from(node) });
        let mut view = View { members: vec![a, b], leaving: vec![b], last_number: 2 };
        view.update(vec![a]);
        assert!(view.has_ended(b) && !view.has_ended(a) && !view.has_ended(c));
        view.update(vec![a, b, c]);
        assert_eq!((view.members, view.leaving), (vec![a, c], vec![]));
    }
}
