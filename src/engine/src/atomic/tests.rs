//! Holds the stored form of atomic operations fixed: log entries, answers, the image of sessions, and the state hash.
//!
//! Logs and snapshots of every release contain these bytes, and replicas of different releases must compute the same ones. A
//! difference from the expected values is a change of format ([`generation_proto::format`]), not a reason to update them.

use std::fmt::Write as _;

use super::{Answer, Atomic, DeletePrefix, Program, Request, StepOutcome, Txn};
use crate::batch::{Batch, BatchWriter, Operation};
use crate::machine::{Machine, Reply};
use crate::session::{SessionLimits, SessionWrite};
use crate::{Policy, ShardConfig, Version};

/// Bodies in hex, applied in order. A group is a head, a comparison or a step.
const BODIES: &[(&str, &str)] = &[
    (
        "every action",
        "0000000008000000 010201006100028813000000000000020000003431 \
         03010100610000010000000000000000000000000000006300000000000000 \
         050001006102010000007a 060101006100040000000100000021 0400010061000320bf02000000000003 070201006100010062 \
         000101006200 020001006300",
    ),
    (
        "every test, and the second list",
        "0000060001000200 01006200 01006101 01006202 010062130100000000000000 010062220100000039 0100622000000000 \
         020001006200 000101006200 0100010063100000000000000000010100000078",
    ),
    (
        "an abort",
        "0000000002000000 020001006200 03000100630001010000000000000000000000000000000900000000000000",
    ),
    (
        "an error that does not abort",
        "0100000002000000 03010100630001010000000000000000000000000000000900000000000000 020001006200",
    ),
    (
        "steps that no request may have: a pin without an expiry, crossed bounds, a value over the limit",
        "0100000003000000 010201006400000100000031 03000100640001010000000000000009000000000000000000000000000000 \
         0100010065000009000000313233343536373839",
    ),
];

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn unhex(text: &str) -> Vec<u8> {
    let digits = text.replace(' ', "");
    let starts = (0..digits.len()).step_by(2);
    starts
        .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap())
        .collect()
}

fn txn(program: Program<'_>) -> Request<'_> {
    Request::Txn(Txn {
        program,
        lead_ms: -3,
        max_value_len: 8,
        max_len: 330,
    })
}

/// A replica with one session, and the text of all that it has stored.
struct Recorder {
    machine: Machine,
    writes: u64,
    text: String,
}

impl Recorder {
    fn new(config: ShardConfig) -> Self {
        let mut recorder = Self {
            machine: Machine::new(config, SessionLimits::default(), 1),
            writes: 0,
            text: String::new(),
        };
        recorder.apply(&Operation::OpenSession { session: 1 });
        recorder
    }

    fn note(&mut self, name: &str, bytes: &[u8]) {
        writeln!(self.text, "{name} {}", hex(bytes)).unwrap();
    }

    fn apply(&mut self, operation: &Operation<'_>) -> Reply {
        let index = self.machine.log_index() + 1;
        let mut writer = BatchWriter::new();
        let mut replies = Vec::new();
        writer.push(operation).unwrap();
        let entry = writer.finish(1_000 + 10 * index);
        self.note("entry", &entry);
        let batch = Batch::parse(&entry).unwrap();
        self.machine.apply(index, &batch, |_, reply| replies.push(reply));
        replies.remove(0)
    }

    fn write(&mut self, request: Request<'_>) -> Answer {
        self.writes += 1;
        let atomic = Atomic {
            request,
            database: 0,
            session: Some(SessionWrite {
                session: 1,
                seq: self.writes,
                first_unacked: self.writes.saturating_sub(8).max(1),
                share: None,
            }),
        };
        let positions = atomic.positions();
        let answer_len = atomic.bare_answer_len();
        let cost = atomic.max_cost();
        let records = atomic.max_records();
        writeln!(self.text, "bounds {positions} {answer_len} {cost} {records}").unwrap();
        let Reply::Atomic(answer) = self.apply(&Operation::Atomic(atomic)) else {
            panic!("the session refuses {atomic:?}")
        };
        self.note_answer(&answer);
        self.note("state", &self.machine.state_hash().to_le_bytes());
        answer
    }

    fn note_answer(&mut self, answer: &Answer) {
        self.note("answer", answer.bytes());
        self.note("without values", answer.without_values().bytes());
        let facts = [answer.is_of_job(), answer.has_met_collection(), answer.lacks_room()];
        self.note("facts", &facts.map(u8::from));
    }

    fn note_sessions(&mut self) {
        let mut image = Vec::new();
        self.machine.sessions_mut().image_begin();
        let _ = self.machine.sessions_mut().image_slice(usize::MAX, &mut image);
        self.note("sessions", &image);
    }
}

#[test]
fn stored_bytes_are_those_of_the_golden_file() {
    let mut recorder = Recorder::new(ShardConfig::default());
    for (name, body) in BODIES {
        writeln!(recorder.text, "# {name}").unwrap();
        recorder.write(txn(Program::parse(&unhex(body)).expect(name)));
    }
    recorder.text.push_str("# deletions by prefix\n");
    for (limit, dry_run) in [(1, true), (100, false)] {
        recorder.write(Request::DeletePrefix(DeletePrefix {
            prefix: b"",
            cursor: 0,
            limit,
            dry_run,
            is_confined: false,
            found: None,
        }));
    }
    recorder.note_sessions();
    recorder.text.push_str("# procedures\n");
    let refused = Answer::of_procedure(Version::new(7, 1), 258, Some(StepOutcome::PinLimit), None);
    let replied = refused.with_reply(b"+OK");
    for answer in [refused, replied, Answer::of_reads(2, b":1"), Answer::of_no_room()] {
        recorder.note_answer(&answer);
    }
    let expected = include_str!("golden.txt");
    for (number, (line, expected)) in (1..).zip(recorder.text.lines().zip(expected.lines())) {
        assert_eq!(line, expected, "line {number}");
    }
    assert_eq!(recorder.text.len(), expected.len());
}

#[test]
fn a_stored_body_has_from_1_to_1024_steps_and_no_empty_key() {
    let gets = |count: u16| {
        let steps = unhex("000001006100").repeat(count.into());
        [&[0; 4][..], &count.to_le_bytes(), &[0; 2], &steps].concat()
    };
    for (count, is_valid) in [(0, false), (1, true), (1024, true), (1025, false)] {
        assert_eq!(Program::parse(&gets(count)).is_some(), is_valid, "{count}");
    }
    for body in [
        "0000010000000000 000000",
        "0000000001000000 0000000000",
        "0000000001000000 0700010061000000",
    ] {
        assert_eq!(Program::parse(&unhex(body)), None, "{body}");
    }
}

/// Writes bodies byte by byte from a fixed sequence of numbers, so that they depend on no encoder.
struct Generator {
    state: u64,
}

impl Generator {
    /// Knuth's linear congruential generator of MMIX.
    fn below(&mut self, bound: usize) -> usize {
        let product = self.state.wrapping_mul(6_364_136_223_846_793_005);
        self.state = product.wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % bound
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn key(&mut self, out: &mut Vec<u8>) {
        out.extend([1, 0, self.pick(b"abcde")]);
    }

    fn value(&mut self, out: &mut Vec<u8>) {
        let value = self.pick(&["", "1", "-7", "x", "1234567", "123456789"]);
        out.extend((value.len() as u32).to_le_bytes());
        out.extend(value.bytes());
    }

    fn number(&mut self, out: &mut Vec<u8>) {
        out.extend(self.pick(&[0, 1, -1, 50, 5_000, i64::MIN, i64::MAX]).to_le_bytes());
    }

    fn expiry(&mut self, out: &mut Vec<u8>) {
        let code = self.pick(&[0, 1, 2, 3]);
        out.push(code);
        if code >= 2 {
            self.number(out);
        }
    }

    fn compare(&mut self, out: &mut Vec<u8>) {
        self.key(out);
        let code = self.pick(&[0, 0, 0, 0, 0, 0, 1, 2, 0x10, 0x11, 0x12, 0x13, 0x20, 0x21, 0x22, 0x23]);
        out.push(code);
        match code >> 4 {
            1 => self.number(out),
            2 => self.value(out),
            _ => {}
        }
    }

    fn step(&mut self, out: &mut Vec<u8>) {
        let code = self.below(8) as u8;
        out.extend([code, self.below(if matches!(code, 1 | 7) { 4 } else { 2 }) as u8]);
        self.compare(out);
        if matches!(code, 1 | 3 | 4) {
            self.expiry(out);
        }
        if code == 6 {
            out.extend(self.pick(&[0, 3, u32::MAX]).to_le_bytes());
        }
        match code {
            1 | 5 | 6 => self.value(out),
            3 => (0..3).for_each(|_| self.number(out)),
            4 => out.push(self.below(6) as u8),
            7 => self.key(out),
            _ => {}
        }
    }

    fn body(&mut self) -> Vec<u8> {
        let [flags, compares, then, otherwise] = [2, 3, 10, 3].map(|bound| self.below(bound) as u8);
        let mut out = vec![flags, 0, compares, 0, then, 0, otherwise, 0];
        (0..compares).for_each(|_| self.compare(&mut out));
        (0..then + otherwise).for_each(|_| self.step(&mut out));
        out
    }

    fn damaged(&mut self, bytes: &[u8]) -> Vec<u8> {
        let (mut bytes, at) = (bytes.to_vec(), self.below(bytes.len()));
        match self.below(6) {
            0 => bytes.truncate(at),
            1 => bytes.push(0),
            2 => bytes[at] = self.below(256) as u8,
            3 => bytes[at] = self.below(12) as u8,
            _ => bytes[at] ^= 1 << self.below(8),
        }
        bytes
    }
}

/// The checksum covers which bodies are accepted, what they do, and how answers are read, including malformed ones.
#[test]
fn generated_and_damaged_transactions_have_fixed_results() {
    let mut generator = Generator { state: 1 };
    let mut checksum = 0;
    let mut accepted = 0;
    let mut refused = 0;
    for _ in 0..40 {
        let mut recorder = Recorder::new(ShardConfig {
            budget_bytes: generator.pick(&[300, 1_000, 100_000]),
            policy: Policy::NoEvict,
            ..ShardConfig::default()
        });
        for _ in 0..50 {
            let whole = generator.body();
            for body in [generator.damaged(&whole), whole] {
                let Some(program) = Program::parse(&body) else {
                    refused += 1;
                    continue;
                };
                accepted += 1;
                recorder.note("keys", &program.keys().collect::<Vec<_>>().join(&0));
                let answer = recorder.write(txn(program));
                if let Some(answer) = Answer::from_bytes(&generator.damaged(answer.bytes())) {
                    recorder.note_answer(&answer);
                    recorder.note_answer(&answer.with_reply(b"r"));
                }
            }
        }
        recorder.note_sessions();
        checksum = crc32c::crc32c_append(checksum, recorder.text.as_bytes());
    }
    assert_eq!((accepted, refused, checksum), (2_648, 1_352, 1_891_973_866));
}
