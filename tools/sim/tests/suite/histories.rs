//! Planted histories: every bad one is rejected for the property in its name, every good one is accepted by all.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use generation_sim::check::{PROPERTIES, check};
use generation_sim::history::History;

fn planted(kind: &str) -> Vec<(String, History)> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/histories")
        .join(kind);
    let mut found: Vec<_> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
            let history =
                History::parse(&fs::read_to_string(&path).unwrap()).unwrap_or_else(|error| panic!("{name}: {error}"));
            (name, history)
        })
        .collect();
    found.sort_by(|a, b| a.0.cmp(&b.0));
    found
}

/// The property a file's name begins with.
fn property(name: &str) -> &str {
    name.split('-').next().unwrap()
}

/// What `sim check` says of a file of these tests, on standard output and on standard error, and its exit code.
fn check_file(file: &str) -> (Option<i32>, String, String) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(file);
    let output = Command::new(env!("CARGO_BIN_EXE_sim"))
        .arg("check")
        .arg(file)
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[test]
fn the_command_accepts_a_good_history() {
    let (code, said, complaint) = check_file("histories/good/linearizability-evicted.ndjson");
    assert_eq!((code, complaint.as_str()), (Some(0), ""), "{said}");
    assert!(said.ends_with("violations: 0\n") && !said.contains("FAILED"), "{said}");
}

#[test]
fn the_command_rejects_a_bad_history_and_says_why() {
    let (code, said, complaint) = check_file("histories/bad/linearizability-lost-write.ndjson");
    assert_eq!((code, complaint.as_str()), (Some(1), ""), "{said}");
    assert!(said.starts_with("FAILED: linearizability: key `"), "{said}");
    assert!(!said.ends_with("violations: 0\n"), "{said}");
}

/// Nothing is said about what was not judged.
#[test]
fn the_command_tells_a_file_that_is_no_history_from_a_bad_one() {
    for file in ["histories.rs", "histories/good", "histories/nowhere.ndjson"] {
        let (code, said, complaint) = check_file(file);
        assert_eq!((code, said.as_str()), (Some(2), ""), "{complaint}");
        assert!(
            complaint.starts_with("sim: ") && complaint.contains(file),
            "{complaint}"
        );
    }
}

#[test]
fn good_histories_are_accepted() {
    for (name, history) in planted("good") {
        assert_eq!(check(&history), [], "{name}");
    }
}

#[test]
fn bad_histories_are_rejected_for_what_is_wrong_with_them() {
    for (name, history) in planted("bad") {
        let of_name = PROPERTIES.iter().find(|candidate| candidate.name == property(&name));
        let violations = of_name.unwrap_or_else(|| panic!("{name}")).violations(&history);
        assert!(!violations.is_empty(), "{name} was accepted");
    }
}

#[test]
fn every_property_has_a_good_and_a_bad_history() {
    let all: BTreeSet<_> = PROPERTIES.iter().map(|property| property.name.to_owned()).collect();
    for kind in ["good", "bad"] {
        let covered: BTreeSet<_> = planted(kind)
            .iter()
            .map(|(name, _)| property(name).to_owned())
            .collect();
        assert_eq!(covered, all, "{kind}");
    }
}
