//! Tracks which sites a write is sent to and whether it has reached its quorum.
//!
//! Invariant: each site counts once. A stand-in (the target of a hinted handoff) counts only in place of a failed
//! replica.

use atoll_model::SiteId;

/// The acknowledgements of one write, which the origin replica already has.
#[derive(Clone, Debug)]
pub struct Acks {
    quorum: usize,
    natural: Vec<SiteId>,
    hinted: Vec<SiteId>,
    /// Sites with a request in flight, each with a flag that is true for a stand-in.
    pending: Vec<(SiteId, bool)>,
    failed: Vec<SiteId>,
    /// Possible stand-ins that have not been contacted yet.
    spare: Vec<SiteId>,
}

impl Acks {
    /// Starts tracking a write at `origin`. `replicas` lists the other replicas and whether each is reachable.
    /// `stand_in_candidates` lists the reachable sites that may act as stand-ins, which are used from last to first.
    pub fn new(quorum: usize, origin: SiteId, replicas: &[(SiteId, bool)], spare: Vec<SiteId>) -> Acks {
        let of =
            |reached: bool| replicas.iter().filter(move |(_, reachable)| *reachable == reached).map(|(site, _)| *site);
        let pending = of(true).filter(|_| quorum > 1).map(|site| (site, false)).collect();
        let mut acks =
            Acks { quorum, natural: vec![origin], hinted: vec![], pending, failed: of(false).collect(), spare };
        while acks.recruit_stand_in().is_some() {}
        acks
    }

    /// Returns the sites with a request in flight, each with a flag that is true for a stand-in.
    pub fn pending(&self) -> &[(SiteId, bool)] {
        &self.pending
    }

    /// Records that a site stored the write or failed to. Returns a stand-in to send the write to, if one is needed.
    pub fn record_response(&mut self, site: SiteId, stored: bool) -> Option<SiteId> {
        let (_, is_stand_in) = self.pending.remove(self.pending.iter().position(|(pending, _)| *pending == site)?);
        match (stored, is_stand_in) {
            (true, false) => self.natural.push(site),
            (true, true) => self.hinted.push(site),
            (false, false) => self.failed.push(site),
            (false, true) => {}
        }
        self.recruit_stand_in()
    }

    fn recruit_stand_in(&mut self) -> Option<SiteId> {
        let site = if self.can_be_met() { None } else { self.spare.pop() }?;
        self.pending.push((site, true));
        Some(site)
    }

    /// Returns true if the quorum has been reached.
    pub fn is_met(&self) -> bool {
        self.natural.len() + self.hinted.len() >= self.quorum
    }

    /// Returns true if the quorum can still be reached.
    pub fn can_be_met(&self) -> bool {
        self.natural.len() + self.hinted.len() + self.pending.len() >= self.quorum
    }

    /// Returns the replicas and the stand-ins that have the write.
    pub fn acknowledged(&self) -> (&[SiteId], &[SiteId]) {
        (&self.natural, &self.hinted)
    }

    /// Returns the replicas that have not acknowledged the write.
    pub fn missing(&self) -> impl Iterator<Item = SiteId> {
        self.failed
            .iter()
            .copied()
            .chain(self.pending.iter().filter(|(_, is_stand_in)| !is_stand_in).map(|(site, _)| *site))
    }
}
