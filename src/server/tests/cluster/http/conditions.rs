//! Conditional headers, and connections after a refusal.

use super::wire::Api;

pub(super) fn every_form(nodes: &[Api]) {
    // `V` stands for the current version.
    let cases: [(&[&str], bool, bool); 12] = [
        // The headers, whether they hold for an existing entry, and whether they hold for an absent one.
        (&["If-Match: *"], true, false),
        (&["If-Match: W/\"V\""], true, false),
        (&["If-Match: \"1\", \"V\", \"other\""], true, false),
        (&["If-Match: \"1\", \"2\""], false, false),
        (&["If-Match: \"other\""], false, false),
        (&["If-None-Match: *"], false, true),
        (&["If-None-Match: \"1\", W/\"V\""], false, true),
        (&["If-None-Match: \"1\", \"other\""], true, true),
        (&["If-Match: *", "If-None-Match: \"1\""], true, false),
        (&["If-Match: *", "If-None-Match: *"], false, false),
        (&["If-Match: \"V\", \"1\"", "If-None-Match: \"V\""], false, false),
        (&["If-Unmodified-Since: Sat, 01 Jan 2000 00:00:00 GMT"], true, true),
    ];
    for (n, (headers, when_present, when_absent)) in cases.into_iter().enumerate() {
        let send = |request: &str, version: &str| {
            let headers: Vec<String> = headers.iter().map(|header| header.replace('V', version)).collect();
            let headers: Vec<&str> = headers.iter().map(String::as_str).collect();
            nodes[n % 4].send(request, &headers, b"")
        };
        let status = |holds| if holds { 200 } else { 412 };
        for request in [
            "PUT /v1/kv/if",
            "POST /v1/incr/if",
            "POST /v1/touch/if",
            "DELETE /v1/kv/if",
        ] {
            let written = nodes[0].send("PUT /v1/kv/if", &[], b"1").ok_json();
            let version = written["version"].as_str().unwrap();
            let read = send("GET /v1/kv/if", version).status;
            let is_cached = !when_present && headers.iter().any(|header| header.starts_with("If-None"));
            assert_eq!(read, if is_cached { 304 } else { status(when_present) }, "{headers:?}");
            let response = send(request, version);
            assert_eq!(response.status, status(when_present), "{request} {headers:?}");
            if !when_present {
                let unchanged = nodes[1].ask("GET /v1/kv/if");
                assert_eq!(
                    [&response.headers["etag"], &unchanged.headers["etag"]],
                    [&format!("\"{version}\""); 2]
                );
            }
        }
        let created = send(&format!("PUT /v1/kv/if:{n}"), "7");
        assert_eq!(created.status, status(when_absent), "{headers:?}");
    }
    let created = nodes[0].send("PUT /v1/kv/if", &[], b"");
    let lines = ["If-Match: \"1\"", &format!("If-Match: {}", created.headers["etag"])];
    // nginx refuses a repeated If-Match.
    nodes[1]
        .send("DELETE /v1/kv/if", &lines[usize::from(nodes[1].is_proxy)..], b"")
        .ok();
}

pub(super) fn a_refusal_keeps_the_connection_or_says_that_it_closes(node: &Api) {
    for (request, headers, len, sent) in [
        ("PUT /v1/kv/x?ttl=60", &[][..], 3, 3),
        ("PUT /v1/kv/x?ttl=60", &[], 3, 0),
        ("PUT /v1/kv/x?ttl=60", &["Expect: 100-continue"], 3, 0),
        ("PUT /v1/kv/x", &["Authorization: Bearer wrong"], 1 << 20, 10),
        ("PUT /v1/kv/x", &["Host: other.test"], 3, 1),
        ("PUT /v2", &["Transfer-Encoding: chunked"], 0, 0),
        ("GET /v1/kv/x", &[], 3, 0),
    ] {
        let mut connection = node.connect().unwrap();
        connection.begin(request, headers, len).unwrap();
        connection.write(&vec![b'x'; sent]).unwrap();
        let response = connection.response().unwrap();
        assert!(response.status >= 400);
        if response.headers.get("connection").is_none_or(|value| value != "close") {
            assert!(sent == len && len > 0, "{request} {headers:?} must close");
            connection.call("GET /livez", &[], b"").unwrap();
        }
    }
    let mut connection = node.connect().unwrap();
    for _ in 0..2 {
        let response = connection.call("PUT /v1/kv/kept?timeout=1m", &[], b"abc").unwrap();
        assert!(!response.headers.contains_key("connection"), "{response:?}");
    }
}
