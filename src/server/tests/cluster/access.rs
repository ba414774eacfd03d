//! `generation access` against real clusters, and what their clients see of it.

mod front_ends;
mod matrix;
mod outcomes;
mod revoked_nodes;

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt as _;
use generation_client::{Client, ClientConfig, Error, Rejected, WatchStream};
use generation_host::tls::identity::Role;
use generation_host::tls::issue::Authority;
use rustix::process::{Signal, kill_process};
use serde_json::json;

use crate::backups::{assert_fails, json, run};
use crate::http::wire::Api;
use crate::load::{block_on, connect};
use crate::processes::{Cluster, Serving, WAIT_TIMEOUT, wait_until};

const DAY: Duration = Duration::from_hours(24);

fn authority(cluster: &Cluster) -> Authority {
    let read = |name: &str| fs::read_to_string(cluster.data().join(name)).unwrap();
    Authority::from_pem(&read("certs/ca.pem"), &read("certs/ca.key")).unwrap()
}

/// Writes `data/certs/FILE.{pem,key}`, and returns the path of a client configuration that uses them.
fn issue(cluster: &Cluster, authority: &Authority, role: Role, file: &str, lifetime: Duration) -> PathBuf {
    let issued = authority.issue(role, &[], lifetime, SystemTime::now()).unwrap();
    fs::write(cluster.data().join(format!("certs/{file}.pem")), issued.certificate_pem).unwrap();
    fs::write(cluster.data().join(format!("certs/{file}.key")), issued.key_pem).unwrap();
    let config = fs::read_to_string(cluster.config()).unwrap();
    let path = cluster.data().join(format!("as-{file}.toml"));
    fs::write(&path, config.replace("certs/client.", &format!("certs/{file}."))).unwrap();
    path
}

/// The configuration of a client with a new certificate.
pub(crate) fn client_config(cluster: &Cluster, name: &str, file: &str) -> PathBuf {
    issue(cluster, &authority(cluster), Role::Client(name.to_owned()), file, DAY)
}

pub(crate) async fn client(cluster: &Cluster, name: &str, file: &str) -> Client {
    connect(&client_config(cluster, name, file)).await
}

async fn watch(client: &Client, prefix: &str) -> WatchStream {
    client.watch(prefix).start().await.unwrap()
}

/// The error that ends a watch. No event may come first.
async fn end_of(mut watch: WatchStream) -> String {
    let next = tokio::time::timeout(WAIT_TIMEOUT, watch.next()).await;
    next.expect("the watch goes on").unwrap().unwrap_err().to_string()
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(result: &Result<T, Error>) {
    assert!(
        matches!(result, Err(Error::Rejected(Rejected::PermissionDenied(_)))),
        "{result:?}"
    );
}

fn warnings(cluster: &Cluster, node: usize) -> String {
    cluster.status()["nodes"][node - 1]["warnings"].to_string()
}

#[test]
fn the_controller_keeps_a_policy_that_every_node_enforces() {
    let mut cluster = Cluster::start(&[
        "--nodes",
        "3",
        "--cores",
        "2",
        "--shards",
        "4",
        "--log",
        "warn,audit=info",
    ]);
    block_on(async {
        grants_apply_to_open_connections(&cluster).await;
        revocations_end_watches(&cluster).await;
    });
    the_last_administrator_stays(&cluster);
    concurrent_changes_all_count(&cluster);

    let secret = json(&cluster, "access token create ci --role app --expires 1h")[0]["token"].clone();
    let policy = json(&cluster, "access export");
    let bootstrap = fs::read_to_string(cluster.data().join("token")).unwrap();
    let log = cluster.errors();
    for wanted in [
        r#"identity="client/web" address=127.0.0.1:"#,
        r#"operation="Put" reason="client/web may not write the key \"forged\\nline\"""#,
        r#"operation="Access.Write" detail="set token/ci: app, until "#,
        r#"operation="disconnect" reason="client/web is revoked""#,
        "suppressed by the rate limit",
    ] {
        assert!(log.contains(wanted), "{wanted}");
    }
    let hash = policy[0]["tokens"]["ci"]["sha256"].as_str().unwrap();
    for secret in [secret.as_str().unwrap(), hash, bootstrap.trim(), "secret value"] {
        assert!(!log.contains(secret), "{secret}");
    }
    cluster.stop();
    cluster.start_again();
    assert_eq!(json(&cluster, "access export"), policy);
    assert_eq!(fs::read_to_string(cluster.data().join("token")).unwrap(), bootstrap);

    a_node_with_a_revoked_certificate_is_cut_off(&cluster);
}

async fn grants_apply_to_open_connections(cluster: &Cluster) {
    let web = client(cluster, "web", "web").await;
    web.put("other", "secret value").await.unwrap();
    let narrowed = watch(&web, "other").await;
    let mut kept = watch(&web, "app/").await;
    json(cluster, "access role set app --grant read,write,watch:app/");
    let before = json(cluster, "access export");
    assert_fails(
        cluster,
        "access bind client/web app",
        1,
        "generation access unbind 'client/*'",
    );
    assert_eq!(json(cluster, "access export"), before);
    json(cluster, "access bind client/web app --force");
    assert_eq!(json(cluster, "access unbind client/*")[0]["pending_nodes"], json!([]));
    assert!(end_of(narrowed).await.contains("may not watch"));

    web.exactly_once().put("app/a", "1").await.unwrap();
    assert!(kept.next().await.unwrap().is_ok());
    assert_denied(&web.put("forged\nline", "secret value").await);
    assert_denied(&web.keys().stream().next().await.unwrap());
    assert_denied(&web.multi_get(["app/a", "other"]).await[1]);
    // Allowed and denied keys alternate within the pipelined runs of one stream.
    let keys: Vec<String> = (0..2_000).map(|n| format!("{}/{n}", ["app", "apq"][n % 2])).collect();
    let replies = futures_util::future::join_all(keys.iter().map(|key| web.get(key).send())).await;
    for pair in replies.chunks(2) {
        assert!(pair[0].is_ok(), "{:?}", pair[0]);
        assert_denied(&pair[1]);
    }
    assert_eq!(
        json(cluster, "access explain client/web write app/a")[0]["allowed"],
        true
    );
    assert_eq!(
        run(cluster, "access explain client/web read other").status.code(),
        Some(1)
    );
    assert_eq!(run(cluster, "access explain node/9 read other").status.code(), Some(1));
    assert_fails(
        cluster,
        "access show --config data/as-web.toml",
        1,
        "lacks the `backup` permission",
    );
    assert_eq!(
        json(cluster, "access whoami --config data/as-web.toml")[0]["roles"],
        json!(["app"])
    );
}

async fn revocations_end_watches(cluster: &Cluster) {
    let first = client(cluster, "web", "web-1").await;
    let second = client(cluster, "web", "web-2").await;
    let of_first = watch(&first, "app/w").await;
    let of_second = watch(&second, "app/w").await;
    json(cluster, "access revoke --certificate data/certs/web-1.pem");
    assert!(end_of(of_first).await.contains("is revoked"));
    assert!(first.get("app/a").await.is_err());
    assert!(second.get("app/a").await.unwrap().is_found());
    json(cluster, "access revoke client/web");
    assert!(end_of(of_second).await.contains("client/web is revoked"));
    json(cluster, "access reinstate client/web");
    json(cluster, "kv get app/a --config data/as-web-2.toml");
    assert_fails(cluster, "kv get app/a --config data/as-web-1.toml", 5, "is revoked");
}

fn the_last_administrator_stays(cluster: &Cluster) {
    let before = json(cluster, "access export");
    for line in [
        "access unbind admin/*",
        "access role set admin --grant read",
        "access revoke admin/dev",
        "access revoke --certificate data/certs/client.pem",
    ] {
        assert_fails(cluster, line, 1, "last administrator");
    }
    assert_fails(cluster, "access role delete app", 1, "unbind it from client/web");
    assert_fails(cluster, "access bind client/web nope", 1, "no role `nope`");
    assert_eq!(json(cluster, "access export"), before);
}

fn concurrent_changes_all_count(cluster: &Cluster) {
    std::thread::scope(|scope| {
        for n in 0..4 {
            scope.spawn(move || json(cluster, &format!("access token create t{n} --role app")));
        }
    });
    assert_eq!(json(cluster, "access token list").len(), 4);
}

fn a_node_with_a_revoked_certificate_is_cut_off(cluster: &Cluster) {
    json(cluster, "cluster can-stop 3 --wait 2m");
    json(cluster, "access revoke --certificate data/certs/node-3.pem");
    // The command line refuses the node, so only its metrics show its state.
    let api = Api::of(cluster, 3);
    wait_until("node 3 to lose its peers", || {
        api.metric("generation_access_policy_age_seconds") > 2.0
    });
    wait_until("the warning", || {
        String::from_utf8_lossy(&run(cluster, "status").stderr).contains("a revocation has cut off node 3")
    });
    assert!(cluster.status()["nodes"][2]["access_policy"].is_null());
    issue(cluster, &authority(cluster), Role::Node(3), "node-3", DAY);
    kill_process(cluster.pid(3), Signal::HUP).unwrap();
    wait_until("node 3 to return", || {
        cluster.status()["nodes"][2]["access_policy"]["age_ms"] == 0
    });
}

#[test]
fn a_wiped_node_has_the_holders_of_tokens_try_again() {
    let mut cluster = Cluster::start(&["--shards", "1"]);
    let created = json(&cluster, "access token create app --role client");
    let token = created[0]["token"].as_str().unwrap();
    let connect = |address: &str| {
        let client = redis::Client::open(format!("redis://{address}")).unwrap();
        client.get_connection().unwrap()
    };
    let refusal = |connection: &mut redis::Connection, command, argument: &str| {
        let error = redis::cmd(command).arg(argument).exec(connection).unwrap_err();
        error.code().unwrap().to_owned()
    };
    let api = Api::of(&cluster, 1);
    let get = |token: &str| api.with_token(token).once("GET /v1/kv/a", &[], b"").unwrap();
    assert_eq!(refusal(&mut connect(cluster.redis(1)), "AUTH", "wrong"), "WRONGPASS");
    get("wrong").assert_error(401, "unauthenticated");

    cluster.stop();
    fs::remove_dir_all(cluster.node(1)).unwrap();
    let wiped = Serving::start_node(&cluster, 1);
    let mut connection = connect(wiped.redis());
    for token in [token, "wrong"] {
        assert_eq!(refusal(&mut connection, "AUTH", token), "LOADING");
        assert_eq!(refusal(&mut connection, "GET", "a"), "NOAUTH");
        get(token).assert_error(503, "no_quorum");
    }
}

#[test]
fn a_lone_node_follows_its_policy_file_and_its_authorities() {
    let cluster = Cluster::start(&["--durability", "memory", "--cores", "2", "--shards", "2"]);
    let may_read = |key: &str| {
        run(&cluster, &format!("kv get {key} --config data/as-web.toml"))
            .status
            .code()
            == Some(3)
    };
    issue(
        &cluster,
        &authority(&cluster),
        Role::Client("web".to_owned()),
        "web",
        DAY,
    );
    assert_fails(&cluster, "access unbind client/*", 1, "--file");
    json(
        &cluster,
        "access --file data/policy.toml role set client --grant read,watch:app/",
    );
    wait_until("the reload", || !may_read("other") && may_read("app/a"));

    let path = cluster.data().join("policy.toml");
    let good = fs::read_to_string(&path).unwrap();
    fs::write(&path, good.replace("prefix = \"app/\"", "prefx = \"app/\"")).unwrap();
    wait_until("the warning", || {
        warnings(&cluster, 1).contains("load its access policy")
    });
    assert!(!may_read("other") && may_read("app/a"));
    assert!(cluster.errors().contains("unknown field `prefx`"));
    assert_fails(
        &cluster,
        "serve --check-config --config data/node-1.toml",
        2,
        "policy.toml:",
    );
    fs::write(&path, good).unwrap();
    wait_until("the end of the warning", || warnings(&cluster, 1) == "[]");

    block_on(async {
        // A busy machine may take longer to connect than a certificate lasts.
        let mut lifetime = Duration::from_secs(2);
        let expiring = loop {
            let path = issue(
                &cluster,
                &authority(&cluster),
                Role::Client("brief".to_owned()),
                "brief",
                lifetime,
            );
            if let Ok(client) = Client::builder()
                .config(ClientConfig::load(path).unwrap())
                .connect()
                .await
                && let Ok(watch) = client.watch("app/").start().await
            {
                break watch;
            }
            lifetime *= 2;
            assert!(lifetime < WAIT_TIMEOUT);
        };

        let ca = cluster.data().join("certs/ca.pem");
        let other = Authority::new("dev", DAY, SystemTime::now()).unwrap();
        let trusted = fs::read_to_string(&ca).unwrap();
        let config = issue(&cluster, &other, Role::Client("guest".to_owned()), "guest", DAY);
        fs::write(&ca, trusted.clone() + other.certificate_pem()).unwrap();
        kill_process(cluster.pid(1), Signal::HUP).unwrap();
        wait_until("the second authority", || {
            run(&cluster, "access whoami --config data/as-guest.toml")
                .status
                .success()
        });
        let guest = connect(&config).await;
        let web = client(&cluster, "web", "web").await;
        let of_guest = watch(&guest, "app/").await;
        fs::write(&ca, trusted).unwrap();
        kill_process(cluster.pid(1), Signal::HUP).unwrap();
        tokio::join!(end_of(of_guest), end_of(expiring));
        assert!(guest.get("app/a").await.is_err() && web.get("app/a").await.is_ok());
    });
    let log = cluster.errors();
    assert!(log.contains("the certificate is no longer trusted") && log.contains("client/brief expired at"));
    assert!(!log.contains("operation=\"disconnect\" reason=\"client/web"));
}

#[test]
fn a_deletion_by_prefix_is_logged_for_each_shard_by_the_node_that_receives_it() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    // The two tags are in different shards.
    for tag in ["{a}", "{b}"] {
        json(&cluster, &format!("kv put counted:{tag} 1 --timeout 1m"));
        json(&cluster, &format!("kv put native:{tag} 1 --database 2 --timeout 1m"));
        for node in 1..=3 {
            json(&cluster, &format!("kv put http\n{node}{tag} 1 --timeout 1m"));
        }
    }
    json(&cluster, "kv delete --prefix counted: --dry-run --timeout 1m");
    json(&cluster, "kv delete --prefix native: --database 2 --timeout 1m");
    // At least one node leads neither shard, and forwards both steps.
    for node in 1..=3 {
        let request = format!("DELETE /v1/keys?prefix=http%0A{node}&timeout=1m");
        Api::of(&cluster, node).ask(&request).ok();
    }
    let mut wanted = Vec::new();
    for shard in 0..2 {
        wanted.push(("admin/dev", format!(r#"database 2, shard {shard}, prefix \"native:\""#)));
        let detail = |node| format!(r#"database 0, shard {shard}, prefix \"http\\n{node}\""#);
        wanted.extend((1..=3).map(|node| ("token/bootstrap", detail(node))));
    }
    let lines = || {
        let log = cluster.errors();
        let lines = log.lines().filter(|line| line.contains("deleting keys by prefix"));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    let matches = |line: &str, (identity, detail): &(&str, String)| {
        line.contains(&format!("identity=\"{identity}\" address=127.0.0.1:")) && line.contains(detail)
    };
    wait_until("the audit lines", || {
        let lines = lines();
        wanted.iter().all(|one| lines.iter().any(|line| matches(line, one)))
    });
    for line in lines() {
        assert!(wanted.iter().any(|one| matches(&line, one)), "{line}");
    }
}
