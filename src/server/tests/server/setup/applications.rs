//! What `generation setup` does for a Redis application that changes only its URL.

use std::fs;
use std::process::Stdio;

use generation_testkit::haproxy::Haproxy;
use generation_testkit::ports::{free_port, free_ports};
use generation_testkit::{Process, site};
use serde_json::Value;

use super::starting::{ask, response};
use super::{HANG, Site, outcome, wait_until};

const PASSWORD: &str = "k7/Qw@9zpL2-xR4m";

/// Writes the cluster `prod` with `nodes` nodes. Returns what `setup` says too.
fn set_up(nodes: usize, options: &str) -> (Site, String) {
    let site = Site {
        files: site::Site::in_directory(tempfile::tempdir().unwrap(), "prod/admin/client.toml"),
        ports: (0..nodes).map(|_| free_port()).collect(),
    };
    fs::write(site.path("password"), format!("{PASSWORD}\n")).unwrap();
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    fs::write(site.path("own.crt"), certified.cert.pem()).unwrap();
    fs::write(site.path("own.key"), certified.signing_key.serialize_pem()).unwrap();
    let hosts: Vec<String> = site.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut setup = site.command(&format!(
        "setup --cluster prod --memory 16MiB --set data_dir=data --set cores=1 --set pin=false --set network.socket_buffer=64KiB \
         {options} {}",
        hosts.join(" ")
    ));
    let input = Stdio::from(fs::File::open(site.path("password")).unwrap());
    let (code, text) = outcome(&setup.stdin(input).output().unwrap());
    assert!(code == 0 && !text.contains("xR4m"), "{text}");
    (site, text)
}

/// Starts a node with its Redis listener on `port`.
fn start(site: &Site, id: usize, port: u16) -> Process {
    let mut serve = site.command(&format!("serve --config prod/node-{id}/node.toml"));
    serve
        .env("GENERATION_REDIS_LISTEN", format!("127.0.0.1:{port}"))
        .env("GENERATION_REDIS_SENTINEL_LISTEN", "127.0.0.1:0");
    site.launch(&mut serve, &format!("node-{id}.log"))
}

/// Connects to the URL that `setup` has written, and trusts the file `ca`.
fn connect(site: &Site, ca: &str) -> redis::RedisResult<redis::Connection> {
    let certificates = redis::TlsCertificates {
        client_tls: None,
        root_cert: Some(site.read(ca).into()),
    };
    let client = redis::Client::build_with_tls(site.read("prod/client/redis-url").trim(), certificates)?;
    let connection = client.get_connection_with_timeout(HANG)?;
    connection.set_read_timeout(Some(HANG)).map(|()| connection)
}

fn databases(site: &Site) -> Vec<String> {
    let listed = site.files.run("database list --all --json --timeout 1m");
    let each = listed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    each.map(|row| format!("{} {}", row["placement"], row["policy"]).replace('"', ""))
        .collect()
}

#[test]
fn an_application_keeps_its_password_and_outlasts_a_node_behind_haproxy() {
    let [balancer, ports @ ..] = free_ports::<4>();
    let (site, said) = set_up(
        3,
        &format!("--as-redis --password-file - --load-balancer localhost:{balancer}"),
    );
    assert!(
        said.ends_with(&format!("rediss://:PASSWORD@localhost:{balancer}/0\n")),
        "{said}"
    );
    let mut nodes: Vec<_> = (1..).zip(ports).map(|(id, port)| start(&site, id, port)).collect();
    site.ok("cluster init --join-seeds --wait 2m --timeout 1m");
    assert_eq!(
        (site.shards(), databases(&site)),
        (1, vec!["unsharded no-evict".to_owned(); 16])
    );

    site.ok("access role set probe --grant read:probe/ --timeout 1m");
    let token = site.files.run("access token create haproxy --role probe --timeout 1m");
    let ca = "prod/client/ca.pem";
    let Some(_haproxy) = Haproxy::start(&site.path(""), (balancer, &ports), &site.path(ca), token.trim()) else {
        return;
    };
    let mut block = redis::pipe();
    block.atomic().rpush("jobs", 1).incr("enqueued", 1);
    wait_until("the first job", || {
        connect(&site, ca).is_ok_and(|mut connection| block.exec(&mut connection).is_ok())
    });
    // New connections go to the first node for as long as it passes the checks.
    nodes[0].signal(rustix::process::Signal::STOP);
    let mut count = redis::pipe();
    count.atomic().llen("jobs").get("enqueued");
    wait_until("another node", || {
        let counts = connect(&site, ca).and_then(|mut connection| count.query::<(u32, u32)>(&mut connection));
        counts.is_ok_and(|(jobs, enqueued)| jobs > 0 && jobs == enqueued)
    });
    nodes[0].kill();
}

#[test]
fn a_node_is_not_ready_and_refuses_no_password_until_the_password_is_stored() {
    let [port, probes] = free_ports::<2>();
    let (site, _) = set_up(
        1,
        &format!(
            "--password-file - --load-balancer localhost:{port} --set shards=1 --set http.metrics_tls=false \
             --set http.metrics_listen=127.0.0.1:{probes}"
        ),
    );
    let _node = start(&site, 1, port);
    // As if the command were interrupted before its last step.
    let preset = site.path("prod/admin/init.toml");
    let hidden = site.path("hidden");
    fs::rename(&preset, &hidden).unwrap();
    site.ok("cluster init --join-seeds --wait 1m --timeout 1m");
    site.ok("kv put key value --timeout 1m");
    let readiness = || response(ask(probes, "/readyz"));
    wait_until("the policy to be missed", || {
        readiness().contains("has yet to store it")
    });
    let authenticate = || {
        let url = format!("rediss://localhost:{port}");
        let root_cert = site.read("prod/client/ca.pem");
        let certificates = redis::TlsCertificates {
            client_tls: None,
            root_cert: Some(root_cert.into()),
        };
        let mut connection = redis::Client::build_with_tls(url, certificates)?.get_connection()?;
        redis::cmd("AUTH").arg(PASSWORD).exec(&mut connection)
    };
    assert_eq!(authenticate().unwrap_err().code(), Some("LOADING"));

    fs::rename(&hidden, &preset).unwrap();
    site.ok("cluster init --join-seeds --wait 1m --timeout 1m");
    wait_until("readiness", || readiness().starts_with("HTTP/1.1 200"));
    authenticate().unwrap();
}

#[test]
fn an_own_certificate_is_shown_and_a_repeated_init_undoes_nothing() {
    let port = free_port();
    let options = "--as-redis --redis-certificate own.crt --redis-key own.key --set shards=2";
    let (site, said) = set_up(1, &format!("{options} --load-balancer localhost:{port}"));
    assert!(
        said.ends_with(&format!("rediss://:PASSWORD@localhost:{port}/0\n")),
        "{said}"
    );
    let _node = start(&site, 1, port);
    site.ok("cluster init --timeout 1m");
    let mut application = connect(&site, "own.crt").unwrap();
    let mut commands = redis::pipe();
    commands
        .cmd("SELECT")
        .arg(15)
        .mset(&[("a", 1), ("b", 2)])
        .rename("a", "c");
    commands.cmd("FLUSHALL").cmd("PUBLISH").arg("channel").arg(1);
    commands.exec(&mut application).unwrap();

    let mut plain = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    std::io::Write::write_all(&mut plain, b"*1\r\n$4\r\nPING\r\n").unwrap();
    let refusal = std::io::read_to_string(plain).unwrap();
    assert!(refusal.starts_with("-ERR this port speaks TLS"), "{refusal}");

    site.ok("database set 0 --sharded --policy evict --timeout 1m");
    site.ok("access token revoke application --timeout 1m");
    site.ok("cluster init --join-seeds --wait 1m --timeout 1m");
    assert_eq!(databases(&site)[..2], ["sharded evict", "unsharded no-evict"]);
    assert!(connect(&site, "own.crt").is_err());

    site.ok("setup --cluster prod --add db2");
    assert_eq!(site.read("prod/node-2/redis.key"), site.read("own.key"));
    assert!(site.read("prod/node-2/node.toml").contains("redis.crt"));
}

#[test]
fn two_nodes_are_said_to_survive_no_failure_until_a_third_joins() {
    const WARNING: &str = "stops serving when either node fails";
    let (site, said) = set_up(2, "--as-redis");
    assert!(said.contains(WARNING) && !said.contains("To outlast"), "{said}");
    let _nodes = [1, 2].map(|id| start(&site, id, 0));
    let is_warned = |command: &str| site.ok(&format!("{command} --timeout 1m")).contains(WARNING);
    for command in ["cluster init --join-seeds --wait 2m", "status", "cluster status"] {
        assert!(is_warned(command), "{command}");
    }

    let third = format!("127.0.0.1:{}", free_port());
    assert!(
        !site
            .ok(&format!("setup --cluster prod --add {third}"))
            .contains(WARNING)
    );
    let _third = start(&site, 3, 0);
    for command in [&format!("cluster join {third} --wait 2m"), "status", "cluster status"] {
        assert!(!is_warned(command), "{command}");
    }
}

#[test]
fn risks_are_warned_of_and_mistakes_write_nothing() {
    let (site, said) = set_up(1, "--redis-plaintext --password-file password");
    assert!(said.contains("warning: the Redis ports have no TLS"), "{said}");
    assert!(
        site.read("prod/client/redis-url")
            .starts_with("redis://:k7%2FQw%409zpL2-xR4m@127.0.0.1:")
    );
    assert!(!site.read("prod/admin/init.toml").contains("xR4m"));
    site.ok("setup --out open --redis-plaintext db1");
    site.fails(
        "setup --out named --redis-certificate own.crt --redis-key own.key db1",
        0,
        "does not name db1",
    );
    site.fails("setup --out ported db1:6379", 0, "name the hosts without a port");
    fs::write(site.path("weak"), "hunter2").unwrap();
    let mut expired = rcgen::CertificateParams::default();
    let key = rcgen::KeyPair::generate().unwrap();
    expired.not_after = rcgen::date_time_ymd(2001, 2, 3);
    fs::write(site.path("old.crt"), expired.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(site.path("old.key"), key.serialize_pem()).unwrap();
    for (options, problem) in [
        (
            "--redis-certificate old.crt --redis-key old.key",
            "expired at 2001-02-03",
        ),
        ("--password-file weak", "too weak"),
        ("--password-file missing", "--password-file missing"),
        (
            "--redis-certificate own.key --redis-key own.key",
            "expected certificates",
        ),
        (
            "--redis-certificate own.crt --redis-key prod/ca/ca.key",
            "not a usable key",
        ),
        ("--as-redis --no-redis", "cannot be used with"),
    ] {
        site.fails(&format!("setup --out bad {options} db1"), 2, problem);
        assert!(!site.path("bad").exists());
    }
}

#[test]
fn keys_and_certificates_that_a_windows_editor_has_saved_are_read() {
    let (site, _) = set_up(1, "--redis-certificate own.crt --redis-key own.key");
    for directory in ["", "prod/ca", "prod/node-1", "prod/admin"] {
        for entry in fs::read_dir(site.path(directory)).unwrap() {
            let path = entry.unwrap().path();
            if path
                .extension()
                .is_some_and(|ending| ["pem", "crt", "key", "keys"].iter().any(|one| ending == *one))
            {
                let text = fs::read_to_string(&path).unwrap().replace('\n', "\r\n");
                fs::write(path, format!("\u{feff}{text}")).unwrap();
            }
        }
    }
    site.ok("setup --out again --cluster prod --ca prod/ca --redis-certificate own.crt --redis-key own.key localhost");
    let _node = start(&site, 1, 0);
    site.files.run("cluster init --replication-factor 1 --timeout 60s");
}
