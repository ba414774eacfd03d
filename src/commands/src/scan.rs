//! The arguments of `SCAN` and of the flush commands.

use generation_proto::collection::Kind;
use generation_proto::glob::Glob;

use crate::parser::Args;
use crate::value::{Error, shown};
use crate::word::{Word, integer};

/// Steps of matching that may be taken in one piece: for a page of keys, or where a command can pause, for one key or member.
pub const GLOB_STEPS: usize = 8 << 20;

/// The steps that count as one Lua instruction.
const STEPS_PER_WORK: usize = 8;

/// The error for a cursor that cannot be read.
pub const INVALID_CURSOR: Error = Error::new("ERR invalid cursor");

/// The arguments of `SCAN`.
#[derive(Debug)]
pub struct ScanArgs {
    /// The position to go on from.
    pub cursor: u64,
    /// The pattern of `MATCH`.
    pub glob: Glob,
    /// The hint of `COUNT`.
    pub count: usize,
    /// The code of the kind that was asked for, which is 0 for strings.
    pub kind: Option<u8>,
}

impl ScanArgs {
    /// Those of a first `SCAN` with a pattern.
    pub const fn of_pattern(glob: Glob) -> Self {
        Self {
            cursor: 0,
            glob,
            count: 10,
            kind: None,
        }
    }

    /// Parses the arguments.
    pub fn new(args: Args<'_>) -> Result<Self, Error> {
        let mut scan = Self::of_pattern(Glob::new(b"*")?);
        let cursor = str::from_utf8(args.at(1)).ok().and_then(|text| text.parse().ok());
        scan.cursor = cursor.ok_or(INVALID_CURSOR)?;
        let mut options = args.from(2);
        while let Some(option) = options.next() {
            let value = options.next().ok_or(Error::SYNTAX)?;
            match Word::new(option).as_str() {
                "match" => scan.glob = Glob::new(value)?,
                "count" => {
                    let count = usize::try_from(integer(value)?).ok().filter(|count| *count > 0);
                    scan.count = count.ok_or(Error::SYNTAX)?;
                }
                "type" => {
                    let name = Word::new(value);
                    let kind = Kind::from_name(name.as_str()).map(|kind| kind as u8);
                    let kind = kind.or((name.as_str() == "string").then_some(0));
                    scan.kind = Some(kind.ok_or_else(|| format!("ERR unknown type name '{}'", shown(value)))?);
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(scan)
    }
}

/// Whether a text matches a pattern. `spend` gets the work, in Lua instructions, also if that was too much.
pub fn matches(glob: &Glob, text: &[u8], spend: impl FnOnce(usize)) -> Result<bool, Error> {
    let mut steps = GLOB_STEPS;
    let is_match = glob.matches(text, &mut steps);
    spend(1 + (GLOB_STEPS - steps) / STEPS_PER_WORK);
    Ok(is_match?)
}

/// Checks the arguments of `FLUSHDB` or `FLUSHALL`.
pub fn check_flush(args: Args<'_>) -> Result<(), Error> {
    let is_mode = |mode| matches!(Word::new(mode).as_str(), "sync" | "async");
    (args.len() <= 2 && args.from(1).all(is_mode))
        .then_some(())
        .ok_or(Error::SYNTAX)
}
