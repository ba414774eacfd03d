//! `kv export` to a server that another application has gone on using.

use super::node::Node;
use super::valkey::{Valkey, ask, import};

#[test]
fn replace_empties_a_drained_queue_and_spares_a_database_that_was_only_preset() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    let (node, url) = (Node::start(&["--as-redis", "--shards", "2"]), valkey.url());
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
