//! Backups in Postgres.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use futures_util::{StreamExt, stream};
use generation_backup::{Entry, Error};
use generation_testkit::postgres::{PASSWORD, Postgres};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::conformance;
use crate::support::{
    MANIFEST, assert_fails, assert_holds, batches, entries, entry, id, is_complete, noise, open, read, read_file,
    store, store_file,
};

fn on_socket() -> Postgres {
    let mut server = Postgres::new();
    server.start_on_socket();
    server
}

/// Connects, and does nothing else.
async fn connect(url: &str, env: &[(&str, &str)]) -> Result<(), Error> {
    open(url, env)?.list().await.map(drop)
}

#[tokio::test]
async fn conforms_under_a_hostile_schema_name() {
    let server = on_socket();
    server.psql("CREATE TABLE kept ()");
    let name = "É\"; DROP TABLE kept; --'\\ $1 {x}";
    let query = format!("schema={}", utf8_percent_encode(name, NON_ALPHANUMERIC));
    conformance::check(&*open(&server.socket_url(&query), &[]).unwrap()).await;
    let tables = server.psql("SELECT schemaname, relname FROM pg_stat_user_tables ORDER BY relname");
    let ours = ["backup_schema", "backups"].map(|table| format!("{name}|{table}\n"));
    assert!(
        tables.starts_with(&ours.concat()) && tables.contains("public|kept"),
        "{tables}"
    );
    assert!(!tables.contains("entries_"), "{tables}");
}

#[tokio::test]
async fn a_pooler_in_transaction_mode_is_left_no_statements() {
    let mut server = on_socket();
    let Some(url) = server.start_pooler() else { return };
    conformance::check(&*open(&url, &[]).unwrap()).await;
    // Each process names its statements alike, so one that is left on the connection fails the next process.
    let left = "SELECT count(*) FROM pg_prepared_statements";
    let (client, connection) = tokio_postgres::connect(
        &url.replace("@:6432", "@").replace('?', "?port=6432&"),
        tokio_postgres::NoTls,
    )
    .await
    .unwrap();
    tokio::spawn(connection);
    assert_eq!(client.query_typed(left, &[]).await.unwrap()[0].get::<_, i64>(0), 0);
}

#[tokio::test]
async fn the_tables_serve_psql_and_are_checked() {
    let server = on_socket();
    the_view_shows_the_newest_complete_backup(&server).await;
    the_views_leave_out_encrypted_backups(&server).await;
    changed_tables_are_damage(&server).await;
    the_schema_is_created_once_and_versioned(&server).await;
    a_prepared_schema_is_enough(&server).await;
    a_schema_without_databases_is_read_and_extended(&server).await;
}

async fn a_schema_without_databases_is_read_and_extended(server: &Postgres) {
    let place = open(&server.socket_url("schema=first"), &[]).unwrap();
    let first = id(0);
    let second = id(1);
    let old = [entry("k", "0")];
    store(&*place, &first, &old).await;
    server.psql(
        "DROP VIEW first.latest, first.latest_all; ALTER TABLE first.entries DROP database, DROP pinned;
         CREATE VIEW first.latest AS SELECT key, value, version, now() AS expires_at, expires_at_ms, shard, backup FROM first.entries",
    );
    assert_eq!(read(&*place, &first, 0).await.unwrap(), old);

    let new = [
        entry("k", "0"),
        Entry {
            database: 2,
            is_pinned: true,
            expires_at_ms: Some(1),
            ..entry("k", "2")
        },
    ];
    store(&*place, &second, &new).await;
    assert_eq!(read(&*place, &first, 0).await.unwrap(), old);
    assert_eq!(read(&*place, &second, 0).await.unwrap(), new);
    assert_eq!(server.psql("SELECT value FROM first.latest"), "\\x30");
    assert_eq!(
        server.psql("SELECT database, pinned FROM first.latest_all ORDER BY 1"),
        "0|f\n2|t"
    );
}

async fn the_view_shows_the_newest_complete_backup(server: &Postgres) {
    let place = open(&server.socket_url(""), &[]).unwrap();
    let expiring = |key, time_ms| Entry {
        expires_at_ms: Some(time_ms),
        ..entry(key, "")
    };
    let newest = id(2);
    let rows = [
        entry("a", "\0"),
        expiring("b", 1_893_553_445_678),
        expiring("c", u64::MAX),
    ];
    store(&*place, &newest, &rows).await;
    store(&*place, &id(1), &[entry("old", "")]).await;
    let mut unfinished = place.begin(&id(3)).await.unwrap();
    unfinished.write(0, batches(&entries(5))).await.unwrap();
    let beyond = Entry {
        version: 1 << 63,
        ..entry("k", "")
    };
    assert_fails!(unfinished.write(1, batches(&[beyond])).await, Refused, "version");

    let select = "SELECT convert_from(key, 'UTF8'), value, version, expires_at FROM generation.latest ORDER BY key";
    assert_eq!(
        server.psql(select),
        "a|\\x00|7|\nb|\\x|7|2030-01-02 03:04:05.678+00\nc|\\x|7|infinity"
    );
    assert_eq!(server.psql("SELECT count(*) FROM generation.entries"), "4");
    place.remove(&newest).await.unwrap();
    assert_eq!(server.psql(select), "old|\\x|7|");
}

async fn the_views_leave_out_encrypted_backups(server: &Postgres) {
    let place = open(&server.socket_url("schema=mixed"), &[]).unwrap();
    let plain = id(0);
    let encrypted = id(1);
    store(&*place, &plain, &[entry("k", "0")]).await;
    store_file(&*place, &encrypted, "ciphertext").await;
    for view in ["latest", "latest_all", "entries"] {
        assert_eq!(server.psql(&format!("SELECT backup FROM mixed.{view}")), plain.as_str());
    }
    assert_eq!(read_file(&*place, &encrypted, 0).await.unwrap(), b"ciphertext");
    let table = encrypted.as_str().replace(['.', '-'], "_");
    server.psql(&format!("UPDATE mixed.entries_{table} SET version = 1"));
    assert_fails!(read_file(&*place, &encrypted, 0).await, Corrupt);
    place.remove(&encrypted).await.unwrap();
    assert_eq!(server.psql("SELECT count(*) FROM mixed.encrypted"), "0");
}

async fn changed_tables_are_damage(server: &Postgres) {
    let place = open(&server.socket_url("schema=damaged"), &[]).unwrap();
    for damage in [
        "DELETE FROM {} WHERE position = 1",
        "DELETE FROM {} WHERE position = 2",
        "UPDATE {} SET expires_at_ms = -1",
        "UPDATE {} SET key = ''",
        "DROP TABLE {}",
    ] {
        let id = id(0);
        store(&*place, &id, &entries(3)).await;
        let part = place.part(&id, Some(0));
        server.psql(&damage.replace("{}", part.split(' ').nth(4).unwrap()));
        assert_fails!(read(&*place, &id, 0).await, Corrupt, &part);
        place.remove(&id).await.unwrap();
    }
}

async fn the_schema_is_created_once_and_versioned(server: &Postgres) {
    let place = open(&server.socket_url("schema=versioned"), &[]).unwrap();
    assert_eq!(place.list().await.unwrap(), []);
    assert_eq!(
        server.psql("SELECT count(*) FROM pg_namespace WHERE nspname = 'versioned'"),
        "0"
    );
    let ids = [id(0), id(1), id(2)];
    futures_util::future::try_join_all(ids.iter().map(|id| place.begin(id)))
        .await
        .unwrap();

    server.psql("UPDATE versioned.backup_schema SET version = 2");
    assert_fails!(place.list().await, Usage, "version 2");
    assert_fails!(place.begin(&id(3)).await, Usage, "version 2");
    assert_fails!(place.remove(&ids[0]).await, Usage, "version 2");

    server.psql("CREATE SCHEMA taken; CREATE TABLE taken.entries ()");
    let taken = open(&server.socket_url("schema=taken"), &[]).unwrap();
    assert_fails!(taken.begin(&id(0)).await, Usage, "?schema=");
}

async fn a_prepared_schema_is_enough(server: &Postgres) {
    server.psql("CREATE ROLE modest LOGIN");
    let place = open(&server.socket_url("user=modest&schema=prepared"), &[]).unwrap();
    assert_fails!(place.begin(&id(0)).await, Refused, "permission denied");
    server.psql("CREATE SCHEMA prepared AUTHORIZATION modest");
    store(&*place, &id(0), &entries(1)).await;
}

#[tokio::test]
async fn a_server_killed_during_a_backup_leaves_it_incomplete() {
    let mut server = on_socket();
    let place = open(&server.socket_url(""), &[]).unwrap();
    let earlier = id(0);
    let interrupted = id(1);
    let rows = noise(6);
    store(&*place, &earlier, &entries(3)).await;
    let mut upload = place.begin(&interrupted).await.unwrap();
    upload.write(0, batches(&entries(3))).await.unwrap();
    let kill = stream::once(async {
        server.kill();
        Ok(Vec::new())
    });
    let source = batches(&rows).chain(kill).chain(batches(&rows));
    assert_fails!(upload.write(1, source.boxed()).await, Unavailable);
    assert_fails!(place.list().await, Unavailable);

    server.start_on_socket();
    assert_eq!(is_complete(&*place, &interrupted).await, Some(false));
    assert_eq!(
        server.psql("SELECT DISTINCT backup FROM generation.latest"),
        earlier.as_str()
    );
    assert_holds(&*place, &earlier, 0, &entries(3)).await;

    upload.write(1, batches(&rows)).await.unwrap();
    upload.commit(MANIFEST.to_vec()).await.unwrap();
    assert_holds(&*place, &interrupted, 1, &rows).await;
}

#[tokio::test]
async fn passwords_and_variables_work_as_in_libpq() {
    let mut server = Postgres::new();
    server.start(&[]);
    let port = server.port.to_string();
    let base = [
        ("PGHOST", "127.0.0.1"),
        ("PGPORT", &port),
        ("PGUSER", "admin"),
        ("PGDATABASE", "postgres"),
    ];
    let with = async |env: &[(&str, &str)]| connect("postgres://", &[&base, env].concat()).await;

    connect(&server.url(""), &[("PGPASSWORD", "wrong"), ("PGHOST", "/nonexistent")])
        .await
        .unwrap();
    with(&[("PGPASSWORD", PASSWORD)]).await.unwrap();
    with(&[("PGHOST", &format!("/nonexistent,{}", server.directory()))])
        .await
        .unwrap();
    assert_fails!(with(&[]).await, Refused, "PGPASSWORD");
    let message = assert_fails!(
        connect(&server.url("password=hunter3"), &[]).await,
        Refused,
        "authentication failed"
    );
    assert!(!message.contains("hunter"), "{message}");
    assert_fails!(connect(&server.url("dbname=absent"), &[]).await, Usage, "absent");
    assert_fails!(connect(&server.url("sslmode=require"), &[]).await, Refused, "TLS");

    let lines = format!("# comment\n*:*:other:*:wrong\n127.0.0.1:{port}:*:admin:hunter2\\:@/\\\\\n*:*:*:*:wrong\n");
    let passfile = server.write(".pgpass", &lines);
    with(&[("HOME", server.directory())]).await.unwrap();
    with(&[("PGPASSFILE", &passfile)]).await.unwrap();
    fs::set_permissions(&passfile, fs::Permissions::from_mode(0o644)).unwrap();
    assert_fails!(with(&[("PGPASSFILE", &passfile)]).await, Refused);

    let read_only = open(&server.url(""), &[("PGOPTIONS", "-c default_transaction_read_only=on")]).unwrap();
    assert_fails!(read_only.begin(&id(0)).await, Refused, "read-only");
    let named = open(&server.url(""), &[("PGAPPNAME", "nightly")]).unwrap();
    let _upload = named.begin(&id(0)).await.unwrap();
    assert_eq!(
        server.psql("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'nightly'"),
        "1"
    );
}

#[tokio::test]
async fn a_silent_server_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("postgres://u@{}/x?connect_timeout=1", listener.local_addr().unwrap());
    assert_fails!(connect(&url, &[]).await, Unavailable, "for 1 s");
}

fn parameters(common_name: &str, host: &str) -> CertificateParams {
    let mut parameters = CertificateParams::new([host.to_owned()]).unwrap();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    parameters
}

fn authority(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut parameters = parameters(name, "127.0.0.1");
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap()
}

#[tokio::test]
async fn tls_modes_work_as_in_libpq() {
    let mut server = Postgres::new();
    let issuer = authority("ours");
    let issue = |server: &Postgres, name: &str, host: &str| {
        let key = KeyPair::generate().unwrap();
        let certificate = parameters(name, host).signed_by(&key, &issuer).unwrap();
        let key = server.write(&format!("data/{name}.key"), &key.serialize_pem());
        (server.write(&format!("data/{name}.crt"), &certificate.pem()), key)
    };
    let ours = server.write("ours.crt", &issuer.pem());
    let theirs = server.write("theirs.crt", &authority("theirs").pem());
    let (certificate, key) = issue(&server, "certified", "client.test");
    let rules = "local all all trust\nhostssl all certified all cert\nhostssl all admin all trust\nhostnossl all plain all trust";
    server.write("data/pg_hba.conf", rules);
    issue(&server, "server", "other.test");
    server.start(&["ssl=on", &format!("ssl_ca_file={ours}")]);
    server.psql("CREATE ROLE certified LOGIN; CREATE ROLE plain LOGIN");

    let client = format!("user=certified&sslcert={certificate}&sslkey={key}");
    for (query, accepted) in [
        ("sslmode=disable", false),
        ("sslmode=allow", true),
        ("sslmode=prefer", true),
        ("sslmode=require", true),
        ("user=plain&sslmode=disable", true),
        ("user=plain&sslmode=prefer", true),
        ("user=plain&sslmode=require", false),
        (&format!("sslmode=require&sslrootcert={theirs}"), false),
        (&format!("sslmode=verify-ca&sslrootcert={theirs}"), false),
        (&format!("sslmode=verify-ca&sslrootcert={ours}"), true),
        (&format!("sslmode=verify-full&sslrootcert={ours}"), false),
        ("sslrootcert=system", false),
        ("user=certified", false),
        (&client, true),
    ] {
        match connect(&server.url(query), &[]).await {
            Ok(()) if accepted => {}
            Err(Error::Refused(_)) if !accepted => {}
            result => panic!("{query}: {result:?}"),
        }
    }
    assert_fails!(
        connect(&server.url("sslmode=verify-ca"), &[]).await,
        Usage,
        "sslrootcert"
    );
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    assert_fails!(connect(&server.url(&client), &[]).await, Usage, "0600");

    // The right name, in a certificate from the authority and then in the authority's own.
    issue(&server, "server", "127.0.0.1");
    server.write("data/ours.key", &issuer.key().serialize_pem());
    for files in [
        ["ssl_cert_file=server.crt", "ssl_key_file=server.key"],
        ["ssl_cert_file=../ours.crt", "ssl_key_file=ours.key"],
    ] {
        server.kill();
        server.start(&["ssl=on", files[0], files[1]]);
        let verified = |root| [("PGSSLMODE", "verify-full"), ("PGSSLROOTCERT", root)];
        assert_fails!(
            connect(&server.url(""), &verified(&theirs)).await,
            Refused,
            "certificate"
        );
        let place = open(&server.url(""), &verified(&ours)).unwrap();
        let id = id(0);
        let rows = noise(2);
        store(&*place, &id, &rows).await;
        assert_holds(&*place, &id, 0, &rows).await;
    }
}

#[tokio::test]
async fn another_host_needs_verified_tls_unless_the_address_asks_for_less() {
    /// It reaches the server on loopback, but does not count as this machine.
    const HOST: &str = "::ffff:127.0.0.1";
    let url = |server: &Postgres, query: &str| server.url(&format!("host={HOST}&{query}"));
    let mut server = Postgres::new();
    server.start(&[]);
    assert_fails!(connect(&url(&server, ""), &[]).await, Refused, "another host needs TLS");
    connect(&url(&server, "sslmode=disable"), &[]).await.unwrap();
    connect(&url(&server, ""), &[("PGSSLMODE", "prefer")]).await.unwrap();

    let issuer = authority("ours");
    let roots = format!("sslrootcert={}", server.write("ours.crt", &issuer.pem()));
    for host in ["other.test", HOST] {
        let key = KeyPair::generate().unwrap();
        let certificate = parameters("server", host).signed_by(&key, &issuer).unwrap();
        server.write("data/server.key", &key.serialize_pem());
        server.write("data/server.crt", &certificate.pem());
        server.kill();
        server.start(&["ssl=on"]);
        assert_fails!(connect(&url(&server, ""), &[]).await, Refused, "another host needs TLS");
        assert_eq!(connect(&url(&server, &roots), &[]).await.is_ok(), host == HOST);
        connect(&url(&server, "sslmode=require"), &[]).await.unwrap();
        connect(&server.url(""), &[]).await.unwrap();
    }
}
