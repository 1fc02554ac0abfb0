//! Searches a *base*, which is a similar blob, for the chunk groups of a new one at any offset.
//!
//! This is the algorithm of rsync, run by the receiver as in zsync. Anchors are the weak checksums,
//! and the caller's verification of a group is the strong one.
//!
//! Invariant: whatever the anchors are, the base is searched once, and there are at most three
//! candidates for each group.
//!
//! An edit costs its whole group, where rsync would send less. Content-defined chunks would be
//! finer, but would need a second kind of download, without proofs, resumption or several sources.

use std::collections::HashMap;
use std::io::{self, Read, Seek, SeekFrom};

use crate::GROUP_BYTES;
use crate::rolling_hash::{WINDOW_BYTES, window_hashes};

/// How much of the base is read at once.
const READ_BYTES: u64 = 64 << 10;
/// The filter has this many entries for each anchor, so that few offsets need a lookup.
const FILTER_ENTRIES_PER_ANCHOR: usize = 64;

/// The search of one base.
pub struct GroupSearch<B> {
    base: B,
    /// The groups that have not been tried, by their anchor.
    untried: HashMap<u64, Vec<usize>>,
    /// Whether an anchor has these top bits.
    filter: Vec<bool>,
    is_wanted: Vec<bool>,
}

impl<B: Read + Seek> GroupSearch<B> {
    /// Prepares the search for those groups that `is_wanted` accepts.
    pub fn new(base: B, anchors: &[u64], is_wanted: impl Fn(usize) -> bool) -> Self {
        let filter_len = ((anchors.len() + 1) * FILTER_ENTRIES_PER_ANCHOR).next_power_of_two();
        let mut search = Self {
            base,
            untried: HashMap::new(),
            filter: vec![false; filter_len],
            is_wanted: (0..anchors.len()).map(is_wanted).collect(),
        };
        for (group, anchor) in anchors.iter().enumerate() {
            if search.is_wanted[group] {
                search.untried.entry(*anchor).or_default().push(group);
                search.filter[filter_index(*anchor, filter_len)] = true;
            }
        }
        search
    }

    /// Calls `take_group` with each group and the offset at which the base may have it. That
    /// returns whether it does.
    pub fn run<E: From<io::Error>>(
        mut self,
        mut take_group: impl FnMut(usize, u64) -> Result<bool, E>,
    ) -> Result<(), E> {
        let mut position = 0;
        while let Some((start, groups)) = self.find_anchor(position)? {
            position = start + 1;
            for mut group in groups {
                // Unless an edit lies between them, one group follows the other in the base too.
                let mut offset = start;
                while self.is_wanted.get(group) == Some(&true) && take_group(group, offset)? {
                    self.is_wanted[group] = false;
                    group += 1;
                    offset += GROUP_BYTES;
                }
                position = position.max(offset);
            }
        }
        Ok(())
    }

    /// The first offset from `position` that has an untried anchor, and the groups of that.
    fn find_anchor(&mut self, mut position: u64) -> io::Result<Option<(u64, Vec<usize>)>> {
        let mut bytes = Vec::with_capacity(READ_BYTES as usize);
        loop {
            bytes.clear();
            self.base.seek(SeekFrom::Start(position))?;
            (&mut self.base).take(READ_BYTES).read_to_end(&mut bytes)?;
            if bytes.len() < WINDOW_BYTES {
                return Ok(None);
            }
            for hash in window_hashes(&bytes) {
                if self.filter[filter_index(hash, self.filter.len())]
                    && let Some(groups) = self.untried.remove(&hash)
                {
                    return Ok(Some((position, groups)));
                }
                position += 1;
            }
        }
    }
}

/// The low bits of a rolling hash depend only on the low bits of the data.
const fn filter_index(hash: u64, filter_len: usize) -> usize {
    (hash >> (u64::BITS - filter_len.ilog2())) as usize
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::{BlobOutline, random_bytes};

    const GROUP: usize = GROUP_BYTES as usize;

    #[test]
    fn only_edited_groups_are_missing() {
        let base = random_bytes(1, 10 * GROUP + 100);
        let (start, end) = base.split_at(3 * GROUP + 1000);
        let mut overwritten = base.clone();
        overwritten[5 * GROUP] ^= 1;
        for (name, new, missing) in [
            ("appended", [&base[..], b"row"].concat(), vec![]),
            ("prepended", [b"row", &base[..]].concat(), vec![0]),
            ("inserted", [start, b"row", end].concat(), vec![3]),
            ("removed", [start, &end[50..]].concat(), vec![3]),
            ("overwritten", overwritten, vec![5]),
            ("reordered", [end, start].concat(), vec![6]),
        ] {
            assert_eq!(search(&base, &new).0, missing, "{name}");
        }
    }

    #[test]
    fn repetitive_data_causes_few_candidates() {
        let mut new = vec![0; 10 * GROUP + 1];
        new.iter_mut()
            .skip(GROUP / 2)
            .step_by(2 * GROUP)
            .for_each(|byte| *byte = 1);
        let (missing, candidates) = search(&vec![0; 10 * GROUP], &new);
        assert_eq!(missing, [0, 2, 4, 6, 8]);
        assert!(candidates <= 30, "{candidates}");
    }

    /// The groups of `new` that are not found, and the number of candidates.
    fn search(base: &[u8], new: &[u8]) -> (Vec<usize>, usize) {
        let len = new.len() as u64;
        let tree = vec![0; (new.len() - 1) / GROUP * 64];
        let encoded = BlobOutline::encode(tree, Cursor::new(new), len).unwrap();
        let anchors = BlobOutline::decode(encoded, len).unwrap().anchors;
        let mut missing = Vec::from_iter(0..anchors.len());
        let mut candidates = 0;
        let take_group = |group: usize, offset: u64| {
            candidates += 1;
            let is_there = base[offset as usize..].starts_with(&new[group * GROUP..][..GROUP]);
            missing.retain(|it| !is_there || *it != group);
            io::Result::Ok(is_there)
        };
        let search = GroupSearch::new(Cursor::new(base), &anchors, |_| true);
        search.run(take_group).unwrap();
        (missing, candidates)
    }
}
