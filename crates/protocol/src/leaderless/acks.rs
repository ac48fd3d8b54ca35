//! Whom a write is brought to, and when enough of them have it.
//!
//! Invariant: a site counts once, and a stand-in only in the place of a copy that has failed.

use atoll_model::SiteId;

/// One write, which one copy has.
#[derive(Clone, Debug)]
pub struct Acks {
    quorum: usize,
    natural: Vec<SiteId>,
    hinted: Vec<SiteId>,
    /// Sites that are asked, and whether as stand-ins.
    asked: Vec<(SiteId, bool)>,
    failed: Vec<SiteId>,
    /// Sites that may stand in, and have not been asked.
    spare: Vec<SiteId>,
}

impl Acks {
    /// A write at `origin`. `copies`: the other ones, and whether each can be reached. `spare`: sites that can, and may stand in; the last is asked first.
    pub fn new(quorum: usize, origin: SiteId, copies: &[(SiteId, bool)], spare: Vec<SiteId>) -> Acks {
        let of = |reached: bool| copies.iter().filter(move |(_, is)| *is == reached).map(|(site, _)| *site);
        let asked = of(true).filter(|_| quorum > 1).map(|site| (site, false)).collect();
        let mut acks =
            Acks { quorum, natural: vec![origin], hinted: vec![], asked, failed: of(false).collect(), spare };
        while acks.stand_in().is_some() {}
        acks
    }

    /// The sites whose answers are waited for, and whether they are stand-ins.
    pub fn asked(&self) -> &[(SiteId, bool)] {
        &self.asked
    }

    /// A site has the write, or will not get it now. The answer is a site to be asked to stand in.
    pub fn answered(&mut self, site: SiteId, has_it: bool) -> Option<SiteId> {
        let (_, stands_in) = self.asked.remove(self.asked.iter().position(|(asked, _)| *asked == site)?);
        match (has_it, stands_in) {
            (true, false) => self.natural.push(site),
            (true, true) => self.hinted.push(site),
            (false, false) => self.failed.push(site),
            (false, true) => {}
        }
        self.stand_in()
    }

    fn stand_in(&mut self) -> Option<SiteId> {
        let site = if self.can_be_met() { None } else { self.spare.pop() }?;
        self.asked.push((site, true));
        Some(site)
    }

    /// Whether enough have it.
    pub fn is_met(&self) -> bool {
        self.natural.len() + self.hinted.len() >= self.quorum
    }

    /// Whether enough may still get it.
    pub fn can_be_met(&self) -> bool {
        self.natural.len() + self.hinted.len() + self.asked.len() >= self.quorum
    }

    /// The copies that have it, and the stand-ins.
    pub fn achieved(&self) -> (&[SiteId], &[SiteId]) {
        (&self.natural, &self.hinted)
    }

    /// The copies that do not.
    pub fn missing(&self) -> impl Iterator<Item = SiteId> {
        self.failed.iter().copied().chain(self.asked.iter().filter(|(_, stands_in)| !stands_in).map(|(site, _)| *site))
    }
}
