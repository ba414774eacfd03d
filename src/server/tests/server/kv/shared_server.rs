//! `kv export` to a server that another application has gone on using.

use super::node::Node;
use super::valkey::{Valkey, ask, import};

#[test]
fn replace_empties_a_drained_queue_and_spares_a_database_that_was_only_preset() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    let node = Node::start(&["--as-redis", "--shards", "2"]);
    let url = valkey.url();
    valkey.ask::<()>("SET page cached; SELECT 1; RPUSH queue job; SELECT 5; SET order 1");
    for database in [0, 1] {
        import(&node, &format!("{url}/{database}"), &[], 0);
    }
    ask::<()>(&mut node.redis(1, 1), "LPOP queue; SELECT 5; GET order");
    let warnings = node.must(&format!("kv export {url} --replace")).stderr;
    assert!(
        warnings.contains("database 5 is empty here, and is not known"),
        "{warnings}"
    );
    let sizes = [0, 1, 5].map(|database| valkey.ask::<u32>(&format!("SELECT {database}; DBSIZE")));
    assert_eq!(sizes, [1, 0, 1]);
}

/// Loads a library whose function of the same name returns `value`, which is computed while it loads.
fn load(connection: &mut redis::Connection, name: &str, value: &str) -> redis::RedisResult<()> {
    let source = format!(
        "#!lua name={name}\nlocal v = {value}\nredis.register_function('{name}', function() return tonumber(v) end)"
    );
    redis::cmd("FUNCTION")
        .arg(&["LOAD", "REPLACE", &source])
        .exec(connection)
}

#[test]
fn a_library_with_other_code_is_named_and_replaced_only_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    let url = valkey.url();
    let mut theirs = valkey.connect(0).unwrap();
    let export = format!("kv export {url} --replace");
    valkey.ask::<()>("SET key 1");
    load(&mut theirs, "billing", "1").unwrap();
    import(&node, &url, &[], 0);
    assert_eq!(node.must(&export).stderr, "");

    load(&mut theirs, "billing", "2").unwrap();
    load(&mut node.redis(1, 0), "jobs", "7").unwrap();
    node.must("kv put key 2");
    let state = || ["GET key", "FCALL billing 0"].map(|command| valkey.ask::<u32>(command));
    let refused = node.run(&export);
    assert!(
        refused.code == 2 && refused.stderr.contains(": billing."),
        "{refused:?}"
    );
    assert_eq!(state(), [1, 2]);
    node.must(&format!("{export} --libraries keep"));
    assert_eq!((state(), valkey.ask("FCALL jobs 0")), ([2, 2], 7));
    node.must(&format!("{export} --libraries replace"));
    assert_eq!(state(), [2, 1]);
}

#[test]
fn an_export_names_exactly_the_libraries_that_the_server_cannot_load() {
    let node = Node::start(&["--shards", "1"]);
    node.must("kv put key 1");
    Valkey::each("", |server, _| {
        if server.info("redis_version").starts_with("6.") {
            return;
        }
        let version = if server.info("valkey_version").is_empty() {
            11
        } else {
            80
        };
        for value in [
            "('1'):rep(2)",
            "redis.LOG_DEBUG",
            "server.log",
            "redis.call",
            "type",
            "math.pi",
        ] {
            load(&mut node.redis(1, 0), "jobs", value).unwrap();
            let is_refused = load(&mut server.connect(0).unwrap(), "jobs", value).is_err();
            let warnings = node.must(&format!("kv export dump.rdb --rdb-version {version}")).stderr;
            assert_eq!(warnings.contains("library jobs"), is_refused, "{value}: {warnings}");
        }
        server.ask::<()>("FUNCTION FLUSH; SET key 0");
        let export = format!("kv export {} --replace", server.url());
        assert!(node.run(&export).stderr.contains("RESTORE of jobs"));
        assert_eq!(server.ask::<u32>("GET key"), 0);
        node.must(&format!("{export} --libraries skip"));
    });
}
