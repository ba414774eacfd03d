//! Commands that add or remove many elements, against maps that take one element after the other.

use std::collections::{BTreeMap, BTreeSet};

use generation_proto::collection::{BY_MEMBER, BY_SCORE, sortable};
use siphasher::sip::SipHasher13;

use super::{Bench, words};

type Elements = Vec<(Vec<u8>, Vec<u8>)>;

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        generation_proto::splitmix::next(&mut self.0) as usize % bound
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// From few to many members, with few or many repetitions. Some are long, and those begin like the ones of a middle length.
    fn members(&mut self) -> Vec<String> {
        let count = self.pick(&[1, 3, 4, 5, 20, 20, 60, 150, 700]);
        let bound = self.pick(&[4, 40, 400, 400]);
        let member = |number: usize| match number % 16 {
            1 | 2 => format!("{}{number}", "x".repeat(33)),
            3 => format!("{}{number}{}", "x".repeat(33), "y".repeat(100)),
            4 if number % 5 == 4 => format!("{number}{}", "z".repeat(1_100)),
            _ => number.to_string(),
        };
        (0..count).map(|_| member(self.below(bound))).collect()
    }
}

fn name_of(member: &str) -> Vec<u8> {
    let position = SipHasher13::new().hash(member.as_bytes()) as u32;
    [&position.to_be_bytes(), member.as_bytes()].concat()
}

fn sorted(elements: impl Iterator<Item = (Vec<u8>, Vec<u8>)>) -> Elements {
    elements.collect::<BTreeMap<_, _>>().into_iter().collect()
}

fn joined(head: &str, parts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    parts
        .into_iter()
        .fold(head.to_owned(), |line, part| line + " " + part.as_ref())
}

impl Bench {
    /// The strings and numbers of a reply, without its structure.
    fn texts(&mut self, line: &str) -> Vec<String> {
        let reply = String::from_utf8(self.run(&words(line))).unwrap();
        assert!(!reply.starts_with('-'), "{line:.40}: {reply}");
        let texts = reply.lines().filter(|text| !text.starts_with(['*', '$']));
        texts.map(|text| text.trim_start_matches(':').to_owned()).collect()
    }

    #[track_caller]
    fn expect_count(&mut self, line: &str, count: usize) {
        assert_eq!(self.texts(line), [count.to_string()], "{line:.200}");
    }

    fn edits_of(&mut self, line: &str) -> usize {
        self.model.edits = 0;
        self.texts(line);
        self.model.edits
    }
}

#[test]
fn a_set_follows_its_model() {
    let mut bench = Bench::new();
    let mut random = Random(1);
    let mut model = BTreeSet::new();
    for step in 0..150 {
        let members = random.members();
        bench.model.edits = 0;
        let count = match random.below(5) {
            0 => {
                let wanted = members.len().min(model.len());
                let popped = bench.texts(&format!("spop key {}", members.len()));
                assert!(popped.len() == wanted && popped.iter().all(|member| model.remove(member)));
                wanted
            }
            1 => {
                let count = members.iter().filter(|member| model.remove(*member)).count();
                bench.expect_count(&joined("srem key", &members), count);
                count
            }
            _ => {
                let count = members.iter().filter(|member| model.insert((*member).clone())).count();
                bench.expect_count(&joined("sadd key", &members), count);
                count
            }
        };
        assert_eq!(count == 0, bench.model.edits == 0, "step {step}");
        let expected = sorted(model.iter().map(|member| (name_of(member), Vec::new())));
        assert!(bench.model.elements(b"key") == expected, "step {step}");
    }
}

#[test]
fn a_hash_follows_its_model() {
    let mut bench = Bench::new();
    let mut random = Random(2);
    let mut model = BTreeMap::new();
    for step in 0..150 {
        let fields = random.members();
        if random.below(3) == 0 {
            let count = fields.iter().filter(|field| model.remove(*field).is_some()).count();
            bench.expect_count(&joined("hdel key", &fields), count);
        } else {
            let before = model.len();
            let mut pairs = Vec::new();
            for field in fields {
                let value = "v".repeat(random.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 100, 1_020]));
                pairs.push(format!("{field} {value}"));
                model.insert(field, value);
            }
            bench.expect_count(&joined("hset key", pairs), model.len() - before);
        }
        let expected = sorted(
            model
                .iter()
                .map(|(field, value)| (name_of(field), value.clone().into())),
        );
        assert!(bench.model.elements(b"key") == expected, "step {step}");
    }
}

/// Runs a `ZADD` with random options on both.
fn add_scores(bench: &mut Bench, model: &mut BTreeMap<String, u32>, random: &mut Random) {
    let options = random.pick(&["", "", "", " ch", " nx", " xx ch", " gt ch", " lt", " xx gt", " nx ch"]);
    let has = |option| options.contains(option);
    let scores = random.pick(&[1, 3, 1_000]);
    let mut pairs = Vec::new();
    let mut count = 0;
    let mut has_effect = false;
    for member in random.members() {
        let score = random.below(scores) as u32;
        pairs.push(format!("{score} {member}"));
        let (is_written, counts) = match model.get(&member) {
            None => (!has("xx"), true),
            Some(_) if has("nx") => (false, false),
            Some(&old) if has("gt") => (score > old, has("ch")),
            Some(&old) if has("lt") => (score < old, has("ch")),
            Some(&old) => (score != old, has("ch")),
        };
        if is_written {
            model.insert(member, score);
            count += usize::from(counts);
            has_effect = true;
        }
    }
    (bench.model.edits, bench.model.has_shortened) = (0, false);
    bench.expect_count(&joined(&format!("zadd key{options}"), pairs), count);
    assert_eq!(bench.model.edits > 0, has_effect);
    assert!(!bench.model.has_shortened, "ZADD would count as taking a job");
}

#[test]
fn a_sorted_set_follows_its_model() {
    let mut bench = Bench::new();
    let mut random = Random(3);
    let mut model = BTreeMap::new();
    for step in 0..200 {
        match random.below(7) {
            0 => {
                let members = random.members();
                let count = members.iter().filter(|member| model.remove(*member).is_some()).count();
                bench.expect_count(&joined("zrem key", &members), count);
            }
            1 => {
                let most = random.pick(&[0, 1, 500]);
                let count = model.extract_if(.., |_, score| *score <= most).count();
                bench.expect_count(&format!("zremrangebyscore key 0 {most}"), count);
            }
            _ => add_scores(&mut bench, &mut model, &mut random),
        }
        let elements = bench.model.elements(b"key");
        let (ranked, index) = elements.split_at(elements.len() / 2);
        let score_of = |score: &u32| sortable(f64::from(*score));
        let name = |(member, score): (&String, _)| [&[BY_SCORE][..], &score_of(score), member.as_bytes()].concat();
        assert!(
            ranked == sorted(model.iter().map(|pair| (name(pair), Vec::new()))),
            "step {step}"
        );
        for (member, score) in model.iter().filter(|(member, _)| member.len() <= 128) {
            let element = ([&[BY_MEMBER][..], &name_of(member)].concat(), score_of(score).to_vec());
            assert!(index.binary_search(&element).is_ok(), "step {step}: {member}");
        }
        // A scan finds each long member by the start that the index has of it.
        let scanned = bench.texts("zscan key 0 count 999");
        let scanned = scanned[1..]
            .chunks(2)
            .map(|pair| (pair[0].clone(), pair[1].parse().unwrap()));
        assert!(scanned.collect::<BTreeMap<_, u32>>() == model, "step {step}");
    }
}

#[test]
fn a_list_loses_scattered_elements() {
    let mut bench = Bench::new();
    let mut random = Random(4);
    let long = "x".repeat(100);
    for others in [1, 2, 6] {
        let mut value = || ["a", "b", "c", "d", "e", "f", &long][(random.below(others + 1) * 6) % 7];
        let mut model: Vec<_> = (0..2_500).map(|_| value()).collect();
        bench.texts(&joined("rpush key", &model));
        let count = model.extract_if(.., |value| *value == "a").count();
        bench.expect_count("lrem key 0 a", count);
        assert!(bench.texts("lpop key 2500") == model, "{others}");
    }
}

#[test]
fn one_name_may_fill_several_batches_and_slices() {
    let mut bench = Bench::new();
    let numbers = || (0..5_000).map(|number| number.to_string());
    bench.expect_count(&joined("hset hash", numbers().map(|value| format!("a {value}"))), 1);
    assert!(bench.slices > 2);
    assert_eq!(bench.texts("hgetall hash"), ["a", "4999"]);
    bench.expect_count(&joined("zadd zset ch", numbers().map(|score| score + " a")), 5_000);
    assert_eq!(bench.texts("zrange zset 0 -1 withscores"), ["a", "4999"]);
    assert_eq!(bench.model.elements(b"zset").len(), 2);
}

#[test]
fn changes_that_lie_close_together_share_their_edits() {
    let mut bench = Bench::new();
    let each = |head: &str, part: fn(usize) -> String| joined(head, (1..=1_000).map(part));
    for number in 1..=1_000 {
        bench.texts(&format!("xadd stream {number} f v"));
    }
    bench.texts("xgroup create stream group 0");
    for (line, most) in [
        (each("sadd set", |number| format!("a{number}")), 10),
        (each("sadd set", |number| format!("b{number}")), 150),
        ("spop set 1000".to_owned(), 350),
        (each("hset hash", |number| format!("{number} a")), 10),
        (each("hmset hash", |number| format!("{number} b")), 10),
        (each("hsetex hash fields 1000", |number| format!("{number} c")), 10),
        (each("hdel hash", |number| number.to_string()), 10),
        (each("zadd zset", |number| format!("{number} {number}")), 10),
        ("zpopmin zset 500".to_owned(), 100),
        (each("zrem zset", |number| number.to_string()), 10),
        (each("geoadd geo", |number| format!("1.{number} 1 {number}")), 10),
        ("xreadgroup group group consumer streams stream >".to_owned(), 20),
        (each("xack stream group", |number| number.to_string()), 20),
        (each("xdel stream", |number| number.to_string()), 10),
    ] {
        let edits = bench.edits_of(&line);
        assert!((1..=most).contains(&edits), "{line:.30}: {edits}");
    }
    assert_eq!(
        bench.model.elements(b"stream").len(),
        3,
        "its state, group and consumer"
    );
}
