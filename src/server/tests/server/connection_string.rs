//! `generation connection-string`, and the commands and programs that connect with its line.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use generation_client::{Client, ClientConfig};
use generation_testkit::processes::Cluster;
use generation_testkit::site::Site;
use generation_testkit::{WAIT_TIMEOUT, generation};
use serde_json::Value;

const VARIABLE: &str = "GENERATION_CONNECTION";

/// The files of a cluster that does not run. Commands use its administrator's configuration.
fn site() -> Site {
    let site = Site::in_directory(tempfile::tempdir().unwrap(), "prod/admin/client.toml");
    site.run("setup --cluster prod --as-redis 127.0.0.1");
    site
}

/// The output and the errors of a command that must exit with `code`.
#[track_caller]
fn printed(command: &mut Command, code: i32) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[tokio::test]
async fn one_variable_connects_the_command_line_and_a_program() {
    const IS_CHILD: &str = "CONNECTION_STRING_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        let client = Client::from_env().await.unwrap();
        client.put("from", "a program").timeout(WAIT_TIMEOUT).await.unwrap();
        return;
    }
    let cluster = Cluster::start(&["--shards", "1"]);
    let empty = tempfile::tempdir().unwrap();
    let mut print = generation(empty.path());
    print.args(["connection-string", "--allow-admin", "--config"]);
    let line = String::from_utf8(print.arg(cluster.config()).output().unwrap().stdout).unwrap();
    let wrapped = format!(" \"{}\r\n  {}\"", &line[..76], &line[76..]);

    let mut program = Command::new(std::env::current_exe().unwrap());
    program.args([
        "--exact",
        "connection_string::one_variable_connects_the_command_line_and_a_program",
    ]);
    program.env_remove("GENERATION_CONFIG").env_remove("GENERATION_SEEDS");
    printed(program.env(IS_CHILD, "1").env(VARIABLE, &wrapped), 0);

    let run = |words: &str| {
        let mut command = generation(empty.path());
        command
            .env(VARIABLE, &wrapped)
            .args(words.split(' '))
            .arg("--timeout=60s");
        command
    };
    // The variable comes before the usual files.
    fs::create_dir(empty.path().join(".generation")).unwrap();
    fs::write(empty.path().join(".generation/client.toml"), "not = \"it\"").unwrap();
    assert_eq!(printed(&mut run("kv get from"), 0).trim(), "a program");
    printed(&mut run("status"), 0);
    let both = printed(run("kv get from").env("GENERATION_CONFIG", cluster.config()), 2);
    assert!(both.contains("$GENERATION_CONFIG") && both.contains(VARIABLE), "{both}");

    // The option comes before both variables, and its file may hold the line.
    fs::write(empty.path().join("secret"), &line).unwrap();
    let mut named = run("kv get from --config secret");
    named.env(VARIABLE, "damaged").env("GENERATION_CONFIG", "nowhere");
    assert_eq!(printed(&mut named, 0).trim(), "a program");
}

#[test]
fn only_a_clients_key_is_printed_without_being_asked_for() {
    let site = site();
    let refusal = |line: &str| {
        let text = printed(&mut site.command(line), 2);
        assert!(!text.contains("genconn_"), "{text}");
        text
    };
    assert!(refusal("connection-string").contains("--allow-admin"));
    assert!(refusal("connection-string --json").contains("prod/admin/"));
    let allowed = printed(&mut site.command("connection-string --allow-admin"), 0);
    assert!(
        allowed.starts_with("genconn_") && allowed.contains("init.toml"),
        "{allowed}"
    );

    let client = ClientConfig::load(site.path("prod/client/client.toml")).unwrap();
    let admin = ClientConfig::load(site.path("prod/admin/client.toml")).unwrap();
    let read = |path| fs::read_to_string(path).unwrap();
    let configure = |certificate: &str, key: &str| {
        fs::write(site.path("c.pem"), certificate).unwrap();
        fs::write(site.path("c.key"), key).unwrap();
        let text =
            "cluster = 'prod'\nseeds = ['127.0.0.1:7400']\nca = 'prod/ca/ca.pem'\ncertificate = 'c.pem'\nkey = 'c.key'";
        fs::write(site.path("c.toml"), text).unwrap();
    };
    configure(&site.read("prod/node-1/node.pem"), &site.read("prod/node-1/node.key"));
    assert!(refusal("connection-string --allow-admin --config c.toml").contains("is a node"));
    configure(&read(&client.certificate), &read(&admin.key));
    assert!(refusal("connection-string --config c.toml").contains("certificate and key cannot be used"));

    // Other keys in the client's files stay out of the line.
    configure(&read(&client.certificate), &read(&client.key));
    let line = site.run("connection-string --config c.toml");
    configure(
        &(read(&client.certificate) + &read(&admin.key)),
        &(read(&client.key) + &read(&admin.key)),
    );
    assert_eq!(site.run("connection-string --config c.toml"), line);
    let word = line.strip_suffix('\n').unwrap();
    assert!(word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'));

    let mut json = site.command("connection-string --json");
    json.env("GENERATION_CONFIG", "")
        .env(VARIABLE, &line)
        .env("GENERATION_SEEDS", "127.0.0.1:7401");
    printed(json.stdout(fs::File::create(site.path("out")).unwrap()), 0);
    assert_eq!(site.path("out").metadata().unwrap().permissions().mode() & 0o077, 0);
    let json: Value = serde_json::from_str(&site.read("out")).unwrap();
    assert!(
        json["identity"]
            .as_str()
            .unwrap()
            .starts_with("generation://prod/client/")
    );
    let moved = ClientConfig::from_connection_string(json["connection_string"].as_str().unwrap());
    assert_eq!(moved.unwrap().seeds, ["127.0.0.1:7401"]);
}

#[test]
fn a_line_that_is_damaged_or_misplaced_is_explained_and_not_repeated() {
    let site = site();
    let line = site.run("connection-string --config prod/client/client.toml");
    let check = |command: &mut Command, code, part: &str| {
        let text = printed(command, code);
        assert!(text.contains(part), "{text}");
        assert!(
            !(8..line.len() - 12).any(|at| text.contains(&line[at..at + 12])),
            "{text}"
        );
    };
    let with_variable = |words: &str, value: &str| {
        let mut command = site.command(words);
        command.env_remove("GENERATION_CONFIG").env(VARIABLE, value);
        command
    };
    check(&mut with_variable("status", &line[..300]), 2, "truncated or damaged");
    check(
        &mut with_variable("status --json", &line[40..70]),
        2,
        "does not begin with",
    );
    check(&mut with_variable("status --help", &line), 0, VARIABLE);
    check(site.command("status").env("GENERATION_CONFIG", &line), 2, VARIABLE);
    check(site.command("status --config").arg(&line[..40]), 2, VARIABLE);
    check(site.command("status").arg(line.trim()), 2, "(hidden)");
    fs::write(site.path("cut"), &line[..300]).unwrap();
    check(&mut site.command("status --config cut"), 2, "truncated or damaged");
}
