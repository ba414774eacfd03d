//! A node's memory limit and what it uses of each part, for status.

use bytesize::ByteSize;
use serde_json::{Value, json};

use crate::survey::Survey;

/// The parts that a node may report, in the order in which they are shown.
const PARTS: [&str; 16] = [
    "base",
    "entries",
    "logs",
    "snapshots",
    "replication",
    "old_versions",
    "waiters",
    "sessions",
    "idempotency_keys",
    "watch_history",
    "buffers",
    "connections",
    "sockets",
    "http",
    "scripts",
    "redis",
];

/// The memory of one node.
pub(crate) struct Memory {
    resident_bytes: u64,
    limit_bytes: u64,
    /// The least limit for its budget.
    needed_bytes: u64,
    /// Name, limit, and use where that is measured.
    parts: Vec<(&'static str, u64, Option<u64>)>,
}

impl Memory {
    /// `None`: the node did not answer.
    pub(crate) fn of(survey: &Survey, node: u64) -> Option<Self> {
        let get = |name: &str| survey.get(node, &format!("node.memory.{name}"));
        let part = |name| {
            let limit = get(&format!("{name}.limit_bytes")).filter(|limit| *limit > 0)?;
            Some((name, limit, get(&format!("{name}.used_bytes"))))
        };
        Some(Self {
            resident_bytes: get("resident_bytes")?,
            limit_bytes: get("limit_bytes")?,
            needed_bytes: get("needed_bytes")?,
            parts: PARTS.into_iter().filter_map(part).collect(),
        })
    }

    pub(crate) fn json(&self) -> Value {
        let parts = self.parts.iter().map(|(name, limit, used)| {
            let used = used.map(|used| used.to_string());
            let part = json!({ "limit_bytes": limit.to_string(), "used_bytes": used });
            ((*name).to_owned(), part)
        });
        json!({
            "resident_bytes": self.resident_bytes.to_string(),
            "bound_bytes": self.limit_bytes.to_string(),
            "parts": Value::Object(parts.collect()),
        })
    }

    /// Indented lines: the total, and `with_parts` the measured parts and the others.
    pub(crate) fn text(&self, with_parts: bool) -> String {
        let iec = |bytes| ByteSize::b(bytes).display().iec();
        let resident = iec(self.resident_bytes);
        let bound = iec(self.limit_bytes);
        let shortage = if self.needed_bytes > self.limit_bytes {
            format!("; too little for its budget, which needs {}", iec(self.needed_bytes))
        } else {
            String::new()
        };
        let total = format!("  memory: {resident} resident, limit {bound}{shortage}\n");
        if !with_parts {
            return total;
        }
        let mut measured = Vec::new();
        let mut reserved = Vec::new();
        for &(name, limit, used) in &self.parts {
            let name = name.replace('_', " ");
            let limit = iec(limit);
            match used {
                Some(used) => measured.push(format!("{name} {} of {limit}", iec(used))),
                None => reserved.push(format!("{name} {limit}")),
            }
        }
        let rows: Vec<String> = measured.chunks(3).map(|row| row.join(", ")).collect();
        format!(
            "{total}    {}\n    other caps: {}\n",
            rows.join("\n    "),
            reserved.join(", ")
        )
    }
}
