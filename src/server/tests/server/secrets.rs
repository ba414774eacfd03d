//! No command prints a secret that it was given, leaves one where Git or another user finds it, or writes one to a log.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use generation_testkit::processes::Cluster;
use generation_testkit::site::Site;
use generation_testkit::{Process, binary, skip, wait_until};

fn git(directory: &Path, line: &str) -> String {
    let mut git = Command::new("git");
    git.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    let output = git.current_dir(directory).args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn site() -> Site {
    Site::in_directory(tempfile::tempdir().unwrap(), ".generation/client.toml")
}

/// Starts `generation dev` with its output in the file `log`, and returns once it has announced itself.
fn dev(site: &Site, options: &str) -> Process {
    let mut shell = Command::new("sh");
    let program = binary();
    let script = format!("exec \"$0\" dev --port 0 --cores 1 --shards 1 {options} >log");
    shell.current_dir(site.path("")).arg("-c").arg(script).arg(program);
    fs::write(site.path("log"), "").unwrap();
    let mut dev = Process::start_with_log(&mut shell, &site.path("errors"));
    wait_until("the announcement", || {
        assert!(dev.is_running(), "{}", dev.errors());
        site.read("log").contains("Try, in another terminal")
    });
    dev
}

#[test]
fn git_adds_no_secret_and_no_data_and_other_users_can_read_none() {
    let site = site();
    let root = site.path("");
    // Directories that the commands create are safe in a later repository too.
    site.run("setup --cluster prod --as-redis db1.example");
    site.run("certs ca");
    git(&root, "init -q");
    fs::write(site.path(".gitignore"), "/log\n/errors").unwrap();
    fs::create_dir(site.path(".generation")).unwrap();
    let _dev = dev(&site, "--as-redis");
    assert!(!site.read("log").contains(site.read(".generation/token").trim()));
    fs::write(site.path("all.csv.partial"), "").unwrap();
    for line in [
        "kv put order paid --timeout 60s",
        "kv export all.csv --timeout 60s",
        "kv export all.rdb --timeout 60s",
        "backup create backups",
        "backup keygen backup.key",
        "certs client web --ca certs --out .",
        "certs gossip-key --out .",
        "access role set app --grant read --file policy.toml",
    ] {
        site.run(line);
    }
    for (file, line) in [
        ("ci.token", "access token create ci --role client --timeout 60s"),
        ("setup.json", "setup --out other --as-redis --json db1.example"),
    ] {
        let output = fs::File::create(site.path(file)).unwrap();
        assert!(site.command(line).stdout(output).status().unwrap().success());
    }
    fs::set_permissions(site.path("client-web.key"), fs::Permissions::from_mode(0o644)).unwrap();
    site.run("certs renew client-web.pem --new-key --ca certs");

    git(&root, "add .");
    let public = [
        ".generation/client.toml",
        ".generation/cluster.toml",
        ".generation/http-url",
        ".generation/lock",
        "backup.key.pub",
        "client-web.pem",
        "policy.toml",
    ];
    let staged = git(&root, "ls-files");
    let staged: Vec<_> = staged.lines().filter(|name| !name.ends_with(".gitignore")).collect();
    assert_eq!(staged, public);
    for name in [
        "all.csv",
        "all.rdb",
        "backup.key",
        "ci.token",
        "setup.json",
        "client-web.key",
        "policy.toml",
        ".generation/node-1",
    ] {
        let mode = site.path(name).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o007, 0, "{name}");
    }
}

#[test]
fn a_data_directory_that_existed_is_ignored_too() {
    let mut cluster = Cluster::start(&["--shards", "1"]);
    cluster.stop();
    let node = cluster.node(1);
    fs::remove_file(node.join(".gitignore")).unwrap();
    git(&node, "init -q");
    cluster.start_again();
    cluster.stop();
    git(&node, "add .");
    let staged = git(&node, "ls-files");
    assert!(node.join("core-0").exists() && staged.contains("identity"), "{staged}");
    assert!(!staged.contains("core-0") && !staged.contains("secret"), "{staged}");
}

#[test]
fn a_secret_in_the_wrong_place_is_not_repeated() {
    let site = site();
    site.run("setup --cluster prod --as-redis db1.example");
    let key = site.read("prod/node-1/node.key");
    let url = site.read("prod/client/redis-url");
    let gossip_keys = site.read("prod/ca/gossip.keys");
    let token = url.split(['@', ':']).nth(2).unwrap();
    let parts = [
        key.lines().nth(2).unwrap(),
        token,
        gossip_keys.split_whitespace().last().unwrap(),
    ];
    let check = |command: &mut Command| {
        let output = command.output().unwrap();
        let text = format!("{output:?}");
        assert_eq!(output.status.code(), Some(2), "{text}");
        assert!(!parts.iter().any(|part| text.contains(part)), "{text}");
    };
    let serve = "serve --check-config --config prod/node-1/node.toml";
    for secret in [&key, &key.replace('\n', "\\n"), &gossip_keys, token] {
        for variable in ["TLS_KEY", "GOSSIP_KEY_FILE", "CORES"] {
            check(site.command(serve).env(format!("GENERATION_{variable}"), secret));
        }
        fs::write(site.path("node.toml"), format!("[tls]\nkey = {secret:?}")).unwrap();
        check(&mut site.command("serve --config node.toml"));
    }
    for secret in [&key, token, url.trim()] {
        check(site.command("status").arg(secret));
        check(site.command("status --json").arg(format!("--timeout={secret}")));
        check(site.command("status").env("GENERATION_CONFIG", secret));
        let setup = "setup --out other db1.example --redis-certificate prod/node-1/node.pem";
        check(site.command(setup).arg(format!("--redis-key={secret}")));
    }
    check(&mut site.command("status --config prod/client/redis-url"));
    fs::write(site.path("policy.toml"), format!("tokens.ci = {token:?}")).unwrap();
    check(&mut site.command("access show --file policy.toml"));
    let message = site.refusal("setup --out other db1.example --password-file k7Qw9zpL2xR4m8Tc", 2);
    assert!(!message.contains("xR4m"), "{message}");
}

#[test]
fn a_new_password_is_printed_to_a_terminal_or_as_json_but_never_to_a_containers_log() {
    let site = site();
    let program = binary();
    let prints_password = |out: &str, script: &str| {
        let mut shell = Command::new("sh");
        shell
            .current_dir(site.path(""))
            .env("G", &program)
            .env("SHELL", "/bin/sh");
        let script = script.replace("SETUP", &format!("\"$G\" setup --as-redis --out {out} db1.example"));
        let output = shell.arg("-c").arg(script).stdin(Stdio::null()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).contains(site.read(&format!("{out}/client/redis-url")).trim())
    };
    assert!(!prints_password("piped", "SETUP"));
    assert!(prints_password("json", "SETUP --json"));
    assert!(prints_password("terminal", "script -qec 'SETUP' /dev/null"));

    let contained = "unshare --pid --fork --mount-proc";
    let probe = Command::new("sh").arg("-c").arg(format!("{contained} true")).output();
    if !probe.unwrap().status.success() {
        return skip("this user cannot create a namespace of processes");
    }
    assert!(!prints_password("json-log", &format!("{contained} SETUP --json")));
    let on_terminal = format!("script -qec '{contained} SETUP' /dev/null");
    assert!(!prints_password("terminal-log", &on_terminal));
}
