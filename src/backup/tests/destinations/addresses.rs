//! What `open` accepts, how it displays, and that no message shows a secret. Nothing is contacted.

use crate::support::{assert_fails, id, open};

const S3_ENV: [(&str, &str); 3] = [
    ("AWS_ACCESS_KEY_ID", "key"),
    ("AWS_SECRET_ACCESS_KEY", "hunter2"),
    ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
];

#[test]
fn malformed_addresses_are_refused_without_their_secrets() {
    for address in [
        "",
        " ",
        "mysql://u:hunter2@db/x",
        "jdbc:postgresql://db/x?password=hunter2",
        "u:hunter2://x",
        "host=db password=hunter2",
        "password = hunter2",
        "postgres:/u:hunter2@db/x",
        "u:hunter2@db/x",
        "postgres://u:hunter2",
        "postgres://u:12/hunter2@db/x",
        "postgres://u:12?hunter2@db/x",
        "postgres://u:a@hunter2/b@db/x",
        "postgres://u:hunter2%zz@db/x",
        "postgres://u:hunter2%00@db/x",
        "postgres://u:hunter2@db:99999/x",
        "postgres://u:hunter2@[::1/x",
        "postgres://db/x?password=a&hunter2",
        "postgres://db/x?password=a&hunter2=b",
        "postgres://db/x&password=hunter2",
        "postgres://db/x?user=u;password=hunter2",
        "postgres://db/x?sslmode=hunter2",
        "postgres://db/x?connect_timeout=hunter2",
        "postgres://db/x?sslmode=require&sslrootcert=system",
        "postgres://db/x?schema=pg_catalog",
        &format!("postgres://db/x?schema={}", "s".repeat(64)),
        "s3://",
        "s3://key:hunter2@bucket/x",
        "s3://bucket/x?secret=hunter2",
        "s3://bucket/a/../b",
    ] {
        let message = assert_fails!(open(address, &[S3_ENV.as_slice(), &[("PGUSER", "u")]].concat()), Usage);
        assert!(!message.contains("hunter2"), "{message}");
    }
}

#[test]
fn destinations_display_without_secrets() {
    let variables = [
        ("PGHOST", "h"),
        ("PGPORT", "6"),
        ("PGUSER", "e"),
        ("PGDATABASE", "d"),
        ("PGPASSWORD", "hunter2"),
    ];
    for (address, shown) in [
        ("backups/a=b", "backups/a=b"),
        ("./host=db", "./host=db"),
        ("postgres://", "postgres://e@h:6/d"),
        ("postgresql://u:hunter2@db/x", "postgres://u@db:6/x"),
        (
            "postgres://u:hun@ter2@db:1/x?port=2&password=hunter2",
            "postgres://u@db:2/x",
        ),
        (
            "postgres://[::1]:1,b/x?schema=a%20b",
            "postgres://e@[::1]:1,b:5432/x?schema=a%20b",
        ),
        (
            "postgres:///x?host=/run/db&user=a@b",
            "postgres://a%40b@%2Frun%2Fdb:6/x",
        ),
        ("s3://bucket", "s3://bucket"),
        ("s3://bucket/a/b/", "s3://bucket/a/b"),
    ] {
        let place = open(address, &[variables.as_slice(), &S3_ENV].concat()).unwrap();
        assert_eq!(place.to_string(), shown);
        assert!(!place.part(&id(0), Some(1)).contains("ter2"));
    }
}

#[test]
fn unusable_variables_are_named() {
    for (name, value) in [
        ("AWS_SECRET_ACCESS_KEY", ""),
        ("AWS_SESSION_TOKEN", "hunter2\n"),
        ("AWS_REGION", "eu west"),
        ("AWS_ENDPOINT_URL", "localhost:9000"),
        ("AWS_ENDPOINT_URL", "http://key:hunter2@127.0.0.1:1"),
        ("AWS_CA_BUNDLE", "/nonexistent"),
        ("PGPORT", "hunter2"),
        ("PGSSLMODE", "always"),
        ("PGSERVICE", "production"),
    ] {
        let address = if name.starts_with("PG") {
            "postgres://u@db"
        } else {
            "s3://bucket"
        };
        let message = assert_fails!(
            open(address, &[S3_ENV.as_slice(), &[(name, value)]].concat()),
            Usage,
            name
        );
        assert!(!message.contains("hunter2"), "{message}");
    }
}

#[test]
fn s3_on_another_host_needs_tls_or_consent() {
    let with = |env: &[(&str, &str)]| open("s3://bucket", &[S3_ENV.as_slice(), env].concat());
    let remote = ("AWS_ENDPOINT_URL", "http://s3.test:9000");
    assert_fails!(with(&[remote]), Usage, "AWS_ALLOW_HTTP");
    assert_fails!(with(&[remote, ("AWS_ALLOW_HTTP", "false")]), Usage, "without TLS");
    assert!(with(&[remote, ("AWS_ALLOW_HTTP", "true")]).is_ok());
    for local in ["http://localhost:1", "http://[::1]:1", "http://127.0.0.2:1"] {
        assert!(with(&[("AWS_ENDPOINT_URL", local)]).is_ok(), "{local}");
    }
}
