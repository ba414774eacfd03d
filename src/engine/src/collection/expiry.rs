//! Reads and shortens the index of a hash whose fields may expire. [`generation_proto::collection::expiry`] draws its
//! elements.

use generation_proto::collection::expiry::{FIRST_POSITION, Indexed, SECOND_POSITION, after, by_field};

use super::{Collection, Elements, HASH, Lent, Scrap};

impl Elements<'_> {
    /// Whether it is a hash whose fields may expire.
    #[inline]
    pub fn is_marked(self) -> bool {
        self.kind == HASH
            && match self.body {
                Lent::Packed(_, run) => run.first() == Some(&0),
                Lent::Tree(tree) => tree.begins_unnamed(),
            }
    }

    /// The fields of a hash, with those that have expired.
    pub fn fields(self) -> u64 {
        self.size().count - if self.is_marked() { self.first_field() } else { 0 }
    }

    /// When its first field expires, if it is a hash and one does.
    pub(crate) fn first_expiry_ms(self) -> Option<u64> {
        self.is_marked().then(|| self.expiry_at(1))?
    }

    /// When its last field expires, if it is a hash and all do.
    pub(crate) fn last_expiry_ms(self) -> Option<u64> {
        self.is_marked().then(|| self.expiry_at(self.fields()))?
    }

    /// The fields of a marked hash that expire up to a time.
    pub(crate) fn expired_by(self, time_ms: u64) -> u64 {
        self.search(&after(time_ms)).0 - 1
    }

    fn first_field(self) -> u64 {
        self.search(&FIRST_POSITION).0
    }

    fn expiry_at(self, rank: u64) -> Option<u64> {
        let mut found = None;
        self.visit(rank..rank + 1, false, &mut |name, value| {
            found = Indexed::decode(name, value);
            false
        });
        match found? {
            Indexed::ByTime(at_ms, _) => Some(at_ms),
            Indexed::Mark | Indexed::ByField(..) => None,
        }
    }
}

impl Collection {
    /// Removes so many of the fields that expire first from a marked hash, which has others.
    pub(crate) fn remove_expired(&mut self, count: u64, scrap: &mut Scrap) {
        let mut removed = Vec::new();
        self.splice(1..1 + count, &[], scrap, Some(&mut removed));
        for (name, value) in super::element::each(&removed) {
            let Some(Indexed::ByTime(_, field)) = Indexed::decode(name, value) else {
                continue;
            };
            for name in [field, &by_field(field)] {
                if let (bookmark, Some(_)) = self.elements().find(name) {
                    self.splice_after(bookmark, bookmark.rank..bookmark.rank + 1, &[], scrap, None);
                }
            }
        }
        if self.elements().search(&SECOND_POSITION).0 == 1 {
            self.splice(0..1, &[], scrap, None);
        }
    }
}
