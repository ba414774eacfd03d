//! The API behind nginx, as the manual sets it up, and for pages of other origins.

use std::fs;

use generation_testkit::nginx::Nginx;

use super::wire::Api;
use crate::processes::{Cluster, wait_until};

#[test]
fn every_route_works_through_nginx() {
    let cluster = Cluster::start(&["--nodes", "4", "--shards", "4"]);
    let nodes: Vec<Api> = (1..=4).map(|id| Api::of(&cluster, id)).collect();
    let addresses: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
    let Some(nginx) = Nginx::start(cluster.directory(), &addresses) else {
        return;
    };
    let mut proxy = nodes[0].clone();
    (proxy.address, proxy.is_proxy) = (nginx.address.clone(), true);
    super::every_route_works(&cluster, &vec![proxy.clone(); 4]);
    for request in ["GET /v1/keys", "GET /v1/status", "GET /console/main.js"] {
        assert_eq!(proxy.ask(request).headers["content-encoding"], "gzip", "{request}");
    }
    let known = format!("If-None-Match: {}", proxy.ask("GET /console/main.js").headers["etag"]);
    assert_eq!(proxy.send("GET /console/main.js", &[&known], b"").status, 304);
}

#[test]
fn proxies_and_other_origins_count_only_if_they_are_listed() {
    let mut cluster = Cluster::start(&["--durability", "memory"]);
    let page = ["Origin: https://app.test", "Sec-Fetch-Site: cross-site"];
    let api = Api::of(&cluster, 1);
    let refused = api
        .with_token("wrong")
        .send("GET /v1/kv/a", &["X-Forwarded-For: 192.0.2.1"], b"");
    refused.assert_error(401, "unauthenticated");
    api.send("PUT /v1/kv/a", &page, b"").assert_error(403, "cross_site");

    let path = cluster.data().join("node-1.toml");
    let listed = "[http]\ntrusted_proxies = [\"127.0.0.0/8\"]\ncors_origins = [\"https://app.test\"]\n";
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("[http]\n", listed)).unwrap();
    cluster.restart_well(1);
    let api = Api::of(&cluster, 1);
    // One connection of a proxy carries the requests of many clients.
    let mut connection = api.with_token("wrong").connect().unwrap();
    for client in ["192.0.2.2", "192.0.2.3"] {
        let forwarded = format!("X-Forwarded-For: 192.0.2.99, {client}");
        assert_eq!(connection.call("GET /v1/kv/a", &[&forwarded], b"").unwrap().status, 401);
        wait_until("the audit log", || cluster.errors().contains(client));
    }
    assert!(!cluster.errors().contains("192.0.2.1") && !cluster.errors().contains("192.0.2.99"));

    let asked = [
        "Access-Control-Request-Method: PUT",
        "Access-Control-Request-Headers: authorization,if-match",
    ];
    let anonymous = api.with_token("");
    let preflight = anonymous.send("OPTIONS /v1/kv/a", &[page, asked].concat(), b"");
    assert_eq!(preflight.status, 204);
    assert_eq!(
        preflight.headers["access-control-allow-headers"],
        "authorization,if-match"
    );
    let written = api.send("PUT /v1/kv/a", &page, b"");
    let refused = anonymous.send("POST /v1/incr/a", &page, b"");
    assert_eq!((written.status, refused.status), (200, 401));
    for response in [preflight, written, refused] {
        assert_eq!(response.headers["access-control-allow-origin"], "https://app.test");
        assert!(!response.headers.contains_key("access-control-allow-credentials"));
    }
    for (request, headers) in [
        ("PUT /v1/kv/a", ["Origin: https://app.test.other.test", page[1]]),
        ("PUT /v1/kv/a", [page[0], "Host: other.test"]),
        ("GET /metrics", page),
    ] {
        assert_eq!(api.send(request, &headers, b"").status, 403, "{headers:?}");
    }
}
