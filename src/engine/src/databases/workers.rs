//! The names of the keys that only the workers of a queue write, which may therefore use the reserve above their database's quota.
//!
//! They are no part of a shard's state: only a leader needs them, and takes them from the cluster's records or from its node's file.

use std::sync::{Arc, LazyLock};

/// The patterns of one setting, and the bytes of each.
const MAX_PATTERNS: usize = 32;
const MAX_PATTERN_BYTES: usize = 64;

const EXPECTED: &str = "`default`, `none`, or up to 32 patterns with commas between them, like `*:stalled,rq:worker*`: each has up to 64 \
    printable characters, of which only the first and the last may be `*`";

/// What workers do with some keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyRole {
    /// They register, lock, and note what has become of a job.
    Bookkeeping,
    /// They store the result of a job.
    Result,
}

impl KeyRole {
    /// All.
    pub const ALL: [Self; 2] = [Self::Bookkeeping, Self::Result];

    /// The name of its setting.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bookkeeping => "worker_keys",
            Self::Result => "result_keys",
        }
    }

    /// The one whose setting has this name.
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }

    /// The keys of Celery, RQ and `BullMQ`. Sidekiq needs none.
    const fn default_text(self) -> &'static str {
        match self {
            Self::Bookkeeping => {
                "*_kombu.binding.*,*unacked,*unacked_index,*unacked_mutex,*rq:worker*,*rq:clean_*,*:intermediate:first_seen:*,\
                 *rq:scheduler*,*rq:execution*,*rq:wip:*,*rq:results:*,*rq:finished:*,*rq:failed:*,*:stalled,*:stalled-check"
            }
            Self::Result => "*celery-task-meta-*,*celery-taskset-meta-*,*chord-unlock-*",
        }
    }
}

/// The value of one setting. Clones share their memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPatterns(Arc<[Box<str>]>);

impl KeyPatterns {
    /// Reads the value for a role. The error says what was expected.
    pub fn parse(role: KeyRole, text: &str) -> Result<Self, &'static str> {
        let text = if text == "default" { role.default_text() } else { text };
        let patterns: Arc<[Box<str>]> = text.split(',').filter(|_| text != "none").map(Box::from).collect();
        let is_valid = |pattern: &str| {
            let literal = parts(pattern).1;
            pattern.len() <= MAX_PATTERN_BYTES
                && !literal.is_empty()
                && literal.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'*')
        };
        if patterns.len() > MAX_PATTERNS || !patterns.iter().all(|pattern| is_valid(pattern)) {
            return Err(EXPECTED);
        }
        Ok(Self(patterns))
    }

    /// Its patterns.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(AsRef::as_ref)
    }

    /// The value that [`KeyPatterns::parse`] takes.
    pub fn text(&self) -> String {
        if self.0.is_empty() {
            "none".to_owned()
        } else {
            self.0.join(",")
        }
    }

    /// Whether one of them matches a key.
    pub fn matches(&self, key: &[u8]) -> bool {
        self.iter().any(|pattern| match parts(pattern) {
            (false, literal, false) => key == literal,
            (false, literal, true) => key.starts_with(literal),
            (true, literal, false) => key.ends_with(literal),
            (true, literal, true) => key
                .windows(literal.len())
                .any(|part| part[0] == literal[0] && part == literal),
        })
    }
}

/// Whether a pattern begins with `*`, what it has between its stars, and whether it ends with one.
fn parts(pattern: &str) -> (bool, &[u8], bool) {
    let rest = pattern.strip_prefix('*').unwrap_or(pattern);
    let literal = rest.strip_suffix('*').unwrap_or(rest);
    (
        rest.len() < pattern.len(),
        literal.as_bytes(),
        literal.len() < rest.len(),
    )
}

/// The patterns of one database, by role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerKeys([KeyPatterns; 2]);

impl Default for WorkerKeys {
    fn default() -> Self {
        static DEFAULT: LazyLock<WorkerKeys> = LazyLock::new(|| {
            WorkerKeys(KeyRole::ALL.map(|role| KeyPatterns::parse(role, "default").expect("invariant: they are valid")))
        });
        DEFAULT.clone()
    }
}

impl WorkerKeys {
    /// Those of a role.
    pub const fn get(&self, role: KeyRole) -> &KeyPatterns {
        &self.0[role as usize]
    }

    /// Replaces those of a role.
    pub fn set(&mut self, role: KeyRole, patterns: KeyPatterns) {
        self.0[role as usize] = patterns;
    }

    /// The role of a key, if it is a worker's.
    pub fn role_of(&self, key: &[u8]) -> Option<KeyRole> {
        KeyRole::ALL.into_iter().find(|role| self.get(*role).matches(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_producers_and_sessions_write_is_no_workers() {
        let role_of = |key: &str| WorkerKeys::default().role_of(key.as_bytes());
        for key in [
            "unacked",
            "app:unacked_mutex",
            "rq:workers",
            "rq:clean_started_registry:default",
            "bull:a:stalled",
        ] {
            assert_eq!(role_of(key), Some(KeyRole::Bookkeeping), "{key}");
        }
        for key in [
            "celery",
            "rq:job:1",
            "rq:queue:default",
            "rq:queues",
            "session:1",
            "bull:a:wait",
        ] {
            assert_eq!(role_of(key), None, "{key}");
        }
        assert_eq!(role_of("celery-task-meta-1"), Some(KeyRole::Result));
    }

    #[test]
    fn a_pattern_has_stars_only_at_its_ends() {
        let parse = |text: &str| KeyPatterns::parse(KeyRole::Result, text);
        let patterns = parse("lock,run:*,*:seen,*.tmp.*").unwrap();
        let keys = [
            "lock", "run:1", "a:seen", "a.tmp.b", "locks", "a:run:1", "a:seen:b", ".tmp",
        ];
        let expected = [true, true, true, true, false, false, false, false];
        assert_eq!(keys.map(|key| patterns.matches(key.as_bytes())), expected);
        for patterns in [patterns, parse("none").unwrap(), parse("default").unwrap()] {
            assert_eq!(parse(&patterns.text()), Ok(patterns));
        }
        for wrong in ["", "*", "**", "a*b", "a,", "a b", &"a".repeat(65), &["a"; 33].join(",")] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
