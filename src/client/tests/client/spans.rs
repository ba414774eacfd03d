//! The spans of commands.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use generation_client::command::Command;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::fake::{Authority, FakeNode};

/// Keeps the fields of each span of a command.
#[derive(Clone, Default)]
struct Spans(Arc<Mutex<Vec<String>>>);

impl Subscriber for Spans {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.name() == "command"
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut fields = Vec::new();
        span.record(&mut |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            fields.push(format!("{field}={value:?}"));
        });
        self.0.lock().unwrap().push(fields.join(" "));
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, _: &Event<'_>) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[tokio::test]
async fn a_command_has_a_span_with_its_name_and_without_its_arguments() {
    let authority = Authority::new();
    let spans = Spans::default();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).connect().await.unwrap().in_database(2);
    let _default = tracing::subscriber::set_default(spans.clone());
    let set = || Command::new("set").key("k").arg("secret");
    // They fail without being sent.
    client.call(set()).timeout(Duration::ZERO).run().await.unwrap_err();
    client.block([set()]).timeout(Duration::ZERO).run().await.unwrap_err();
    client
        .pipeline([set()])
        .timeout(Duration::ZERO)
        .run()
        .await
        .unwrap_err();
    let expected = ["SET", "MULTI", "PIPELINE"].map(|name| format!("name={name:?} database=2"));
    assert_eq!(*spans.0.lock().unwrap(), expected);
}
