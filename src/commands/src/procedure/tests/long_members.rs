//! Sorted sets that hold a long member once, beside those of format 7, which hold it twice.

use super::{Bench, shown, words};

/// Members of every length, many of which begin alike.
fn member(number: u64) -> String {
    let shared = [0, 31, 32, 40, 200][number as usize % 5];
    let rest = [0, 90, 300][number as usize / 5 % 3];
    format!("{}{}{}", "x".repeat(shared), number / 15, "y".repeat(rest))
}

#[test]
fn every_reply_is_the_same_with_abridged_members() {
    let mut whole = Bench::new();
    let mut new = Bench::new();
    let mut seed = 7;
    for number in 0..1_500 {
        let mut draw = |bound| generation_proto::splitmix::next(&mut seed) % bound;
        let key = ["a", "b"][draw(2) as usize];
        let member = member(draw(180));
        let score = draw(3);
        let line = match draw(24) {
            0 | 1 => format!("zrem {key} {member}"),
            2 => format!("zpopmin {key}"),
            3 => format!("zremrangebyrank {key} {score} 3"),
            4 => format!("zincrby {key} 1 {member}"),
            5 => format!("zrank {key} {member} withscore"),
            6 => "zinter 2 a b withscores".to_owned(),
            7 => "zdiff 2 a b".to_owned(),
            8 if score == 0 => format!("zunionstore {key} 2 a b aggregate min"),
            _ => format!("zadd {key} ch {score} {member}"),
        };
        // A set that was stored in format 7 gets abridged members beside its whole ones.
        if number % 500 == 50 {
            new.model.store_members_whole();
        }
        for line in [line, format!("zscan {key} 0 count 999")] {
            let [old, new] = [&mut whole, &mut new].map(|bench| bench.run(&words(&line)));
            assert!(old == new, "{number}: {line}: {} and {}", shown(&old), shown(&new));
            whole.model.store_members_whole();
        }
    }
    assert!(new.model.len_bytes(b"a") < whole.model.len_bytes(b"a"));
}

#[test]
fn a_long_member_is_held_once() {
    let mut bench = Bench::new();
    for number in 0..100 {
        let job = format!(
            "{{\"class\":\"Mail\",\"queue\":\"default\",\"id\":{number:03}{}",
            "x".repeat(960)
        );
        bench.run(&words(&format!("zadd jobs {} {job}", number % 2)));
    }
    bench.run(&words("zunionstore copy 1 jobs"));
    for key in [b"jobs", b"copy"] {
        assert!((100_000..110_000).contains(&bench.model.len_bytes(key)));
    }
}

#[test]
fn a_short_range_of_a_string_is_read_alone() {
    let mut bench = Bench::new();
    bench.run(&words("setbit bits 3200001 1"));
    for range in ["400000 400009", "-1 -1"] {
        let before = bench.runner.work();
        assert_eq!(bench.run(&words(&format!("getrange bits {range}"))), b"$1\r\n@\r\n");
        assert!(bench.runner.work() - before < 1_000);
    }
}
