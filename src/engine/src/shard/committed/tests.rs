use generation_proto::splitmix;

use crate::machine::Machine;
use crate::session::SessionLimits;
use crate::{Command, Condition, Obstacle, ShardConfig, Version};

type Found = Option<(Vec<u8>, Version, u64)>;

fn machine() -> Machine {
    Machine::new(ShardConfig::default(), SessionLimits::default(), 1)
}

fn put<'a>(key: &'a [u8], value: &'a [u8], expires_at_ms: u64) -> Command<'a> {
    Command::Put {
        key,
        value,
        expires_at_ms,
        condition: Condition::None,
    }
}

fn open(machine: &mut Machine, time_ms: u64, commands: &[Command<'_>]) {
    machine.open_entry(time_ms);
    let operations: Vec<_> = commands.iter().map(|command| (*command).into()).collect();
    machine.apply_operations(&operations, |_, _| (), None);
}

fn execute(machine: &mut Machine, time_ms: u64, commands: &[Command<'_>]) {
    open(machine, time_ms, commands);
    machine.close_entry();
}

fn get(machine: &mut Machine, key: &[u8]) -> Found {
    let mut found = None;
    machine.shard_mut().get_batch(&[key], |_, entry| {
        found = entry.map(|entry| (entry.value.to_vec(), entry.version, entry.expires_at_ms));
    });
    found
}

/// A follower executes each entry when the leader commits it. Logs have up to 40 records, so that some get an index.
#[test]
fn a_lookup_gets_what_a_follower_has() {
    let mut leader = machine();
    let mut follower = machine();
    let mut seed = 1;
    let mut below = |bound: u64| splitmix::next(&mut seed) % bound;
    let keys: Vec<[u8; 1]> = (0..24).map(|key| [key]).collect();
    let values = [vec![b'7'], vec![1; 100], vec![2; 20_000], vec![3; 30_000]];
    let mut uncommitted = std::collections::VecDeque::new();
    let mut from_undo = 0;
    for time_ms in 1..400 {
        let mut commands = Vec::new();
        for _ in 0..below(40) {
            let key = &keys[below(24) as usize][..];
            let condition = Condition::None;
            let expires_at_ms = below(2) * (time_ms + below(6));
            commands.push(match below(5) {
                0 => Command::Delete { key, condition },
                1 => Command::Touch { key, expires_at_ms },
                2 => Command::Incr { key, delta: 1 },
                _ => put(key, &values[below(4) as usize], expires_at_ms),
            });
        }
        execute(&mut leader, time_ms, &commands);
        uncommitted.push_back((time_ms, commands));
        while uncommitted.len() > below(5) as usize {
            let (time_ms, commands) = uncommitted.pop_front().unwrap();
            execute(&mut follower, time_ms, &commands);
            follower.commit_entry();
            leader.commit_entry();
        }
        for key in &keys {
            let expected = get(&mut follower, key);
            let is_expiring = expected.as_ref().is_some_and(|(.., at)| (1..=time_ms).contains(at));
            assert_eq!(leader.shard().lookup_obstacle(0, key).is_some(), is_expiring);
            if !is_expiring {
                assert!(get(&mut leader, key) == expected, "{key:?} at {time_ms}");
                from_undo += u32::from(leader.shard().obstacle(0, key).is_some());
            }
        }
    }
    assert!(from_undo > 1_000, "{from_undo}");
}

#[test]
fn a_key_that_only_the_open_entry_has_written_waits() {
    let mut machine = machine();
    execute(&mut machine, 1, &[put(b"a", b"1", 0), put(b"b", b"1", 0)]);
    machine.commit_entry();
    execute(&mut machine, 1, &[put(b"a", b"2", 0)]);
    open(&mut machine, 1, &[put(b"a", b"3", 0), put(b"b", b"3", 0)]);
    let obstacles = [b"a", b"b"].map(|key| machine.shard().lookup_obstacle(0, key));
    assert_eq!(obstacles, [None, Some(Obstacle::Uncommitted)]);
    assert_eq!(get(&mut machine, b"a").unwrap().0, b"1");
}

#[test]
fn a_lookup_counts_as_a_hit_or_a_miss_of_the_committed_state() {
    let mut machine = machine();
    execute(&mut machine, 1, &[put(b"removed", b"1", 0)]);
    machine.commit_entry();
    let key = b"removed";
    let condition = Condition::None;
    execute(
        &mut machine,
        1,
        &[Command::Delete { key, condition }, put(b"new", b"1", 0)],
    );
    let found = [&key[..], key, b"new"].map(|key| get(&mut machine, key).is_some());
    let stats = machine.shard().stats();
    assert_eq!((found, stats.hits, stats.misses), ([true, true, false], 2, 1));
}

generation_mutants::planted! {
    a_lookup_gets_what_a_follower_has: NewestUndoRead | EarlyReply,
}
