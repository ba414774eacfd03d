//! Commands that keep much, on a node with little free memory.

use super::{Bench, LONG, shown, words};

#[test]
fn a_large_read_is_refused_unless_the_node_has_room_for_its_copies() {
    let mut bench = Bench::new();
    for (head, count) in [("rpush list", 350), ("sadd set", 350), ("set string", 1)] {
        for number in 0..count {
            let mut args = words(head);
            args.push(&LONG.text(number));
            bench.run(&args);
        }
    }
    for line in [
        "lrange list 0 -1",
        "sunion set absent",
        &format!("mget{}", " string".repeat(350)),
    ] {
        for (free_bytes, start) in [(55 << 20, "-OOM "), (70 << 20, "*350\r\n")] {
            bench.runner.set_free_bytes(free_bytes);
            let reply = bench.run(&words(line));
            assert!(reply.starts_with(start.as_bytes()), "{line:.20}: {}", shown(&reply));
        }
    }
}
