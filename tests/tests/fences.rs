//! The fences of the real workspace: dependencies, import direction, effects in the text of the pure crates, the tree, the manual.

use generation_tests::fences::Graph;
use generation_tests::imports::{self, Imports};
use generation_tests::{docs, layout, source, workspace_root};

fn list(violations: &[impl std::fmt::Display]) -> String {
    let lines: Vec<String> = violations.iter().map(ToString::to_string).collect();
    lines.join("\n")
}

/// Path and text of every Markdown file under version control.
fn pages() -> Vec<(String, String)> {
    let root = workspace_root();
    let mut pages = Vec::new();
    for file in layout::committed_files(&root) {
        let path = root.join(&file);
        if path.extension().is_some_and(|extension| extension == "md") {
            pages.push((file, std::fs::read_to_string(path).unwrap()));
        }
    }
    assert!(pages.iter().any(|(file, _)| file == "README.md"), "git lists the pages");
    pages
}

#[test]
fn crates_know_only_what_they_may() {
    let violations = Graph::of_workspace(&workspace_root()).violations();
    assert!(violations.is_empty(), "{}", list(&violations));
}

#[test]
fn the_layers_of_the_node_import_in_one_direction() {
    let src = workspace_root().join("src/node/src");
    let lib = std::fs::read_to_string(src.join("lib.rs")).unwrap();
    let violations = Imports::read(&src).against_order(&imports::layers(&lib));
    assert!(violations.is_empty(), "{}", list(&violations));
}

#[test]
fn the_service_and_the_client_front_have_no_import_cycle() {
    for (src, folder) in [("src/node/src", "service"), ("src/client/src", "front")] {
        let imports = Imports::read(&workspace_root().join(src));
        assert!(imports.graph(folder).len() > 5, "no imports found in {src}/{folder}");
        assert_eq!(imports.cycle(folder), None, "in {src}/{folder}");
    }
}

#[test]
fn no_crate_has_an_import_cycle() {
    let root = workspace_root();
    let files = layout::committed_files(&root);
    let crates: Vec<_> = files
        .iter()
        .filter_map(|file| file.strip_suffix("/src/lib.rs"))
        .collect();
    assert!(crates.contains(&"proto"), "git lists the crates");
    let mut cycles = Vec::new();
    for name in crates {
        let imports = Imports::read(&root.join(name).join("src")).without_tests();
        for parent in imports.parents() {
            if let Some(cycle) = imports.cycle(&parent) {
                cycles.push(format!("{name}, below `{parent}`: {}", cycle.join(" -> ")));
            }
        }
    }
    assert!(cycles.is_empty(), "{}", list(&cycles));
}

#[test]
fn the_owners_of_the_gateways_state_have_private_fields_and_know_no_connection() {
    let root = workspace_root();
    let files = layout::committed_files(&root);
    for owner in ["Messages", "Discovery", "Introspection"] {
        let module = format!("src/redis/src/gateway/{}", owner.to_lowercase());
        let text = std::fs::read_to_string(root.join(format!("{module}.rs"))).unwrap();
        let (_, rest) = text.split_once(&format!("struct {owner} {{")).unwrap();
        let (fields, _) = rest.split_once("\n}").unwrap();
        assert!(!fields.contains("\n    pub"), "{owner} has a field that is not private");
        for file in files.iter().filter(|file| file.starts_with(&module)) {
            let text = std::fs::read_to_string(root.join(file)).unwrap();
            let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            for word in code.flat_map(|line| line.split(|letter: char| !letter.is_alphanumeric())) {
                assert!(
                    !["Shared", "Gateway", "Connection", "Dispatcher"].contains(&word),
                    "{file} names `{word}`"
                );
            }
        }
    }
}

#[test]
fn the_request_service_knows_nothing_of_the_budget_protocol() {
    let root = workspace_root();
    let mut files = layout::committed_files(&root);
    files.retain(|file| file.starts_with("src/node/src/service"));
    assert!(files.len() > 20, "git lists the service");
    for file in files {
        let text = std::fs::read_to_string(root.join(&file)).unwrap();
        assert!(!text.contains("Kind::Budgets"), "{file} names `Kind::Budgets`");
        for word in text.split(|letter: char| !letter.is_alphanumeric()) {
            assert!(
                !["Ledger", "Ballot", "Tenure", "Coordinator", "ShardBudget"].contains(&word),
                "{file} names `{word}`, which belongs in `reactor::budgets`"
            );
        }
    }
}

/// The text between the parameters and the body of each function that is visible outside its module.
fn public_return_types(code: &str) -> Vec<&str> {
    let is_public = |at: usize| {
        let line = code[..at].rsplit('\n').next();
        line.is_some_and(|line| line.trim_start().starts_with("pub"))
    };
    let functions = code.match_indices(" fn ").filter(|(at, _)| is_public(*at));
    let returned = functions.map(|(at, _)| {
        let (signature, _) = code[at..].split_once('{').unwrap();
        let mut depth = 0;
        let end_of_parameters = signature.find(|letter| {
            depth += i32::from(letter == '(') - i32::from(letter == ')');
            letter == ')' && depth == 0
        });
        signature[end_of_parameters.unwrap() + 1..].trim()
    });
    returned.collect()
}

#[test]
fn the_scheduler_knows_no_connection_and_lends_out_none_of_its_state() {
    let sample = "pub(super) const fn get(&mut self, test: impl Fn(u8) -> bool) -> Option<&mut u8> {}";
    assert_eq!(public_return_types(sample), ["-> Option<&mut u8>"]);
    let root = workspace_root();
    let module = "src/redis/src/scheduler";
    let text = std::fs::read_to_string(root.join(format!("{module}.rs"))).unwrap();
    let (_, rest) = text.split_once("struct Scheduler {").unwrap();
    let (fields, _) = rest.split_once("\n}").unwrap();
    assert!(
        !fields.contains("\n    pub"),
        "Scheduler has a field that is not private"
    );
    let mut functions = 0;
    for file in layout::committed_files(&root)
        .iter()
        .filter(|file| file.starts_with(module))
    {
        let text = std::fs::read_to_string(root.join(file)).unwrap();
        let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        let code = lines.collect::<Vec<_>>().join("\n");
        for word in code.split(|letter: char| !letter.is_alphanumeric()) {
            assert!(
                !["Connection", "Shared", "Dispatcher", "gateway"].contains(&word),
                "{file} names `{word}`"
            );
        }
        for returned in public_return_types(&code) {
            assert!(!returned.contains("mut "), "{file} has a public function `{returned}`");
            functions += 1;
        }
    }
    assert!(functions > 20, "only {functions} public functions were found");
}

#[test]
fn pure_crates_touch_no_clock_thread_socket_or_file() {
    for directory in [
        "proto/src",
        "src/access/src",
        "src/engine/src",
        "src/quic/src",
        "src/lua/src",
        "src/mutants/src",
        "src/rdb/src",
        "src/commands/src",
        "src/redis/src",
        "src/placement/src",
        "src/env/src",
        "src/peers/src",
        "src/raft/src",
        "src/node/src",
    ] {
        let (findings, files) = source::effects_below(&workspace_root().join(directory));
        assert!(files > 0, "no source found in {directory}");
        assert!(findings.is_empty(), "{}", list(&findings));
    }
}

#[test]
fn pure_crates_have_lints_that_ban_effects() {
    for directory in [
        "proto",
        "src/access",
        "src/engine",
        "src/quic",
        "src/lua",
        "src/mutants",
        "src/rdb",
        "src/commands",
        "src/redis",
        "src/placement",
        "src/env",
        "src/peers",
        "src/raft",
        "src/node",
    ] {
        let path = workspace_root().join(directory).join(".clippy.toml");
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        for ban in [
            "std::time::Instant::now",
            "std::time::SystemTime::now",
            "std::thread::spawn",
        ] {
            assert!(
                text.contains(&format!("path = \"{ban}\"")),
                "{} does not ban {ban}",
                path.display()
            );
        }
        for ban in ["std::collections::HashMap", "std::collections::HashSet"] {
            assert!(
                text.contains(&format!("path = \"{ban}\"")),
                "{} does not ban {ban}",
                path.display()
            );
        }
    }
}

#[test]
fn nothing_foreign_stands_at_the_root() {
    let files = layout::committed_files(&workspace_root());
    assert!(
        files.iter().any(|file| file == "Cargo.toml"),
        "git lists the repository"
    );
    let strangers = layout::strangers(files.iter().map(String::as_str));
    assert!(strangers.is_empty(), "not allowed at the root: {}", list(&strangers));
}

#[test]
fn the_commands_of_the_manual_exist() {
    let root = workspace_root();
    let mut complaints = Vec::new();
    for (file, text) in pages() {
        let commands = layout::commands(&text);
        assert!(
            file != "README.md" || commands.iter().any(|command| command == "tests/run"),
            "the README names the test command"
        );
        for command in commands {
            if let Some(why) = layout::complaint(&root, &command) {
                complaints.push(format!("{file}: {command}: {why}"));
            }
        }
    }
    assert!(complaints.is_empty(), "{}", list(&complaints));
}

#[test]
fn the_links_of_the_manual_resolve() {
    let root = workspace_root();
    let mut complaints = Vec::new();
    for (file, text) in pages() {
        for link in docs::links(&text) {
            if let Some(why) = docs::broken(&root.join(&file), &link) {
                complaints.push(format!("{file}: {link}: {why}"));
            }
        }
    }
    assert!(complaints.is_empty(), "{}", list(&complaints));
}

#[test]
fn no_example_of_the_manual_escapes_its_test() {
    let doctests = include_str!("../src/lib.rs");
    for (file, text) in pages() {
        if file != "README.md" && !file.starts_with("docs/") {
            continue;
        }
        for info in docs::info_strings(&text) {
            assert!(
                !info.starts_with("rust") || doctests.contains(&format!("\"../../{file}\"")),
                "{file} has a Rust example: include the page in tests/src/lib.rs"
            );
            let is_shell = info.starts_with("sh") || matches!(info, "bash" | "console");
            assert!(
                !is_shell || matches!(info, "sh" | "sh not-run"),
                "{file}: mark the `{info}` block `sh` or `sh not-run`, which tests/manual/shell-examples knows"
            );
        }
    }
}

#[test]
fn the_chart_has_the_version_of_the_release_and_the_client_keeps_its_own() {
    let read = |file: &str| std::fs::read_to_string(workspace_root().join(file)).unwrap();
    let version = env!("CARGO_PKG_VERSION");
    let wanted = format!("\nversion: {version}\nappVersion: \"{version}\"\n");
    let chart = "tools/packaging/helm/generation/Chart.yaml";
    assert!(read(chart).contains(&wanted), "{chart} must say:{wanted}");
    for manifest in ["src/client/Cargo.toml", "proto/Cargo.toml"] {
        assert!(
            read(manifest).contains("\nversion = \"0.1."),
            "{manifest} must stay within 0.1"
        );
    }
}

/// With two providers enabled, the default builders of rustls panic in every crate of a program.
#[test]
fn each_front_of_the_client_enables_one_provider_of_rustls() {
    let providers = |selection: &[&str]| {
        let output = std::process::Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
            .args(["tree", "--locked", "--prefix=none"])
            .args(selection)
            .current_dir(workspace_root())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let tree = String::from_utf8(output.stdout).unwrap();
        ["\nring v", "\naws-lc-rs v"].map(|package| tree.contains(package))
    };
    let of_client = |features| {
        providers(&[
            "--package=generation-client",
            "--edges=normal",
            "--no-default-features",
            features,
        ])
    };
    assert_eq!(of_client("--features=tokio,json"), [true, false]);
    assert_eq!(of_client("--features=tokio-aws-lc-rs,json"), [false, true]);
    assert_eq!(providers(&["--workspace"]), [true, false]);
}
