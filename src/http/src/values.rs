//! The long values that watches are sending. Each is in memory once, however many watches send it, and is encoded piece by piece.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;

use crate::budget::{Budget, Charge};
use crate::mutex::lock;

/// The length from which a value is shared.
pub(crate) const LONG_BYTES: usize = 16 << 10;

/// Bytes of a value that are encoded at once. Base64 needs a multiple of three.
const PIECE_BYTES: usize = 24 << 10;

/// By shard and version.
#[derive(Debug, Default)]
pub(crate) struct Values(Mutex<HashMap<(u16, u64), Weak<Value>>>);

/// A value. It counts for the client whose watch got it first.
#[derive(Debug)]
pub(crate) struct Value {
    bytes: Bytes,
    is_text: bool,
    _charge: Charge,
}

impl Values {
    /// The one copy of a change's value. `None` if there is none yet, and no room for it.
    pub(crate) fn share(&self, change: (u16, u64), bytes: &Bytes, budget: &Budget) -> Option<Arc<Value>> {
        let known = lock(&self.0).get(&change).and_then(Weak::upgrade);
        // Versions repeat after a shard has started empty.
        if let Some(known) = known.filter(|known| known.bytes == bytes) {
            return Some(known);
        }
        let value = Arc::new(Value {
            _charge: budget.try_charge(bytes.len()).ok()?,
            is_text: str::from_utf8(bytes).is_ok(),
            bytes: bytes.clone(),
        });
        let mut values = lock(&self.0);
        values.retain(|_, value| value.strong_count() > 0);
        values.insert(change, Arc::downgrade(&value));
        Some(value)
    }
}

impl Value {
    /// The pieces of the JSON member `value`, or `value_b64` if it is not UTF-8.
    pub(crate) fn member(self: Arc<Self>) -> impl Iterator<Item = Bytes> {
        let name = if self.is_text {
            r#""value":""#
        } else {
            r#""value_b64":""#
        };
        let mut start = 0;
        let pieces = std::iter::from_fn(move || {
            let rest = self.bytes.get(start..).filter(|rest| !rest.is_empty())?;
            let mut len = rest.len().min(PIECE_BYTES);
            // A character must not be cut.
            while self.is_text && rest.get(len).is_some_and(|byte| byte & 0xc0 == 0x80) {
                len -= 1;
            }
            start += len;
            if !self.is_text {
                return Some(BASE64_STANDARD.encode(&rest[..len]).into());
            }
            let quoted = Bytes::from(serde_json::Value::from(String::from_utf8_lossy(&rest[..len])).to_string());
            Some(quoted.slice(1..quoted.len() - 1))
        });
        std::iter::once(name.into()).chain(pieces).chain([Bytes::from("\"")])
    }
}

#[cfg(test)]
mod tests {
    use generation_proto::shares::Holder;
    use serde_json::json;

    use super::*;
    use crate::budget::Ledger;

    #[test]
    fn a_value_counts_once_and_its_pieces_are_json() {
        let ledger = Ledger::new(1 << 20);
        let values = Values::default();
        let budget = ledger.of(Holder::Identity("a".into()));
        let text = "\"€\n".repeat(30_001);
        let binary = vec![0xff; 100_000];
        for (bytes, wanted) in [
            (text.as_bytes(), json!({ "value": text })),
            (&binary[..], json!({ "value_b64": BASE64_STANDARD.encode(&binary) })),
        ] {
            let share = |_| values.share((0, 1), &Bytes::copy_from_slice(bytes), &budget).unwrap();
            let mut shared: Vec<_> = (0..20).map(share).collect();
            assert_eq!(ledger.used(), bytes.len());
            let member = shared.remove(0).member().collect::<Vec<_>>().concat();
            let object = [b"{", &member[..], b"}"].concat();
            assert_eq!(serde_json::from_slice::<serde_json::Value>(&object).unwrap(), wanted);
        }
    }
}
