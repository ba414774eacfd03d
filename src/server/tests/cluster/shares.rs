//! One identity takes all that it can of a resource, and another still works. `docs/limits.md` lists the resources, and the simulator's
//! suite tests those of the native front end.

mod http;
mod rates;
mod scripts;
mod watches;

use std::fs;
use std::time::Duration;

use generation_client::{Client, ClientConfig};
use redis::{Connection, RedisResult};

use crate::access::client_config;
use crate::backups::json;
use crate::http::wire::Api;
use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

/// A node whose sections of the configuration have these further lines.
fn start(cores: &str, sections: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::start(&["--nodes", "1", "--cores", cores, "--shards", "2", "--memory", "128MiB"]);
    let path = cluster.data().join("node-1.toml");
    let listen = |address| format!("[redis]\nlisten = \"{address}\"");
    let mut config = fs::read_to_string(&path)
        .unwrap()
        .replace(&listen("127.0.0.1:0"), &listen(cluster.redis(1)));
    for (name, lines) in sections {
        let head = format!("[{name}]\n");
        if !config.contains(&head) {
            config += &head;
        }
        config = config.replace(&head, &format!("{head}{lines}\n"));
    }
    fs::write(&path, config).unwrap();
    cluster.restart_well(1);
    Api::of(&cluster, 1).send("PUT /v1/kv/ready", &[], b"").ok();
    cluster
}

/// A new token with the role `client`.
fn tenant(cluster: &Cluster, name: &str) -> Api {
    with_role(cluster, name, "client")
}

fn with_role(cluster: &Cluster, name: &str, role: &str) -> Api {
    let created = json(cluster, &format!("access token create {name} --role {role}"));
    let api = Api::of(cluster, 1).with_token(created[0]["token"].as_str().unwrap());
    wait_until("the token to work", || api.ask("GET /v1/kv/ready").status != 401);
    api
}

fn redis(cluster: &Cluster, api: &Api) -> RedisResult<Connection> {
    let client = redis::Client::open(format!("redis://{}", cluster.redis(1)))?;
    let mut connection = client.get_connection_with_timeout(WAIT_TIMEOUT)?;
    connection.set_read_timeout(Some(WAIT_TIMEOUT))?;
    redis::cmd("AUTH").arg(&api.token).exec(&mut connection)?;
    Ok(connection)
}

fn command<T: redis::FromRedisValue>(connection: &mut Connection, words: &[&str]) -> RedisResult<T> {
    redis::cmd(words[0]).arg(&words[1..]).query(connection)
}

/// Opens connections until one is refused.
fn fill<T>(open: impl FnMut() -> Option<T>) -> Vec<T> {
    let opened: Vec<T> = std::iter::from_fn(open).take(200).collect();
    assert!(opened.len() < 200, "none was refused");
    opened
}

#[test]
fn connections_are_left_for_others_for_administrators_and_for_health_checks() {
    let most = "max_connections = 64";
    let cluster = start(
        "1",
        &[("http", most), ("redis", most), ("limits", "connections_per_core = 80")],
    );
    let admin = Api::of(&cluster, 1);
    let names = ["a", "b", "c", "d"];
    let tenants = names.map(|name| tenant(&cluster, name));
    // The first gets most, the second some, and four of them take all but the reserve.
    let check = |counts: [usize; 4]| assert!(counts[0] >= 48 && counts[1] >= 2, "{counts:?}");

    let http = |api: &Api| {
        let mut connection = api.connect().unwrap();
        let response = connection.call("GET /v1/kv/ready", &[], b"").unwrap();
        if response.status != 200 {
            response.assert_error(503, "too_many_connections");
            assert_eq!(response.headers["connection"], "close");
        }
        (response.status == 200).then_some(connection)
    };
    let mut held = tenants.each_ref().map(|api| fill(|| http(api)));
    check(held.each_ref().map(Vec::len));
    for path in ["GET /livez", "GET /readyz", "GET /metrics"] {
        admin.with_token("").ask(path).ok();
    }
    assert!(http(&admin).is_some());
    held[0].clear();
    wait_until("closed connections to make room", || http(&tenants[3]).is_some());

    let mut held = tenants.each_ref().map(|api| fill(|| redis(&cluster, api).ok()));
    check(held.each_ref().map(Vec::len));
    let mut refusal = String::new();
    wait_until("a refusal", || {
        refusal = redis(&cluster, &tenants[0]).err().unwrap().to_string();
        refusal.contains("max number of clients")
    });
    wait_until("an administrator to get in", || redis(&cluster, &admin).is_ok());
    held[0].clear();
    wait_until("closed connections to make room", || {
        redis(&cluster, &tenants[3]).is_ok()
    });

    block_on(async {
        let connect = async |path| {
            let builder = Client::builder().config(ClientConfig::load(path).unwrap());
            builder.connect_timeout(Duration::from_secs(15)).connect().await
        };
        let configs = ["a", "b"].map(|name| client_config(&cluster, name, name));
        let mut held = Vec::new();
        let refusal = loop {
            match connect(&configs[0]).await {
                Ok(client) => held.push(client),
                Err(error) => break error.to_string(),
            }
        };
        assert!(
            held.len() >= 24 && refusal.contains("its share"),
            "{}: {refusal}",
            held.len()
        );
        connect(&configs[1]).await.unwrap().put("k", "v").await.unwrap();
    });
}
