//! An OTLP/HTTP receiver on loopback that decodes what it is sent.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use prost::Message as _;

/// A span.
#[derive(Debug, Clone)]
pub(super) struct Received {
    trace_id: u128,
    pub(super) id: u64,
    pub(super) parent: u64,
    pub(super) name: String,
    pub(super) node: usize,
}

#[derive(Default)]
struct Shared {
    spans: Mutex<Vec<Received>>,
    is_down: AtomicBool,
}

/// It listens until the test process ends.
pub(super) struct Collector {
    address: SocketAddr,
    shared: Arc<Shared>,
}

impl Collector {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::<Shared>::default();
        let serving = Arc::clone(&shared);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                // A node may be killed while it sends.
                let _ = stream.and_then(|stream| serve(&stream, &serving));
            }
        });
        Self { address, shared }
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// While it is not, it answers 503.
    pub(super) fn set_available(&self, is_available: bool) {
        self.shared.is_down.store(!is_available, Ordering::Relaxed);
    }

    pub(super) fn spans(&self, trace_id: u128) -> Vec<Received> {
        let spans = self.shared.spans.lock().unwrap();
        spans.iter().filter(|span| span.trace_id == trace_id).cloned().collect()
    }
}

fn serve(mut stream: &TcpStream, shared: &Shared) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Ok(());
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap().parse().unwrap()];
    reader.read_exact(&mut body)?;
    if shared.is_down.load(Ordering::Relaxed) {
        return stream.write_all(b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    }
    // A failed assertion poisons the lock, and so fails the test.
    let mut spans = shared.spans.lock().unwrap();
    assert!(
        head.starts_with("POST /v1/traces ") && head.contains("application/x-protobuf"),
        "{head}"
    );
    for of_node in ExportTraceServiceRequest::decode(&body[..]).unwrap().resource_spans {
        let attributes = of_node.resource.unwrap().attributes;
        let version = attributes.iter().find(|pair| pair.key == "service.version");
        assert_eq!(
            version.unwrap().value.as_ref().unwrap().value,
            Some(Value::StringValue(env!("CARGO_PKG_VERSION").to_owned()))
        );
        let instance = attributes.into_iter().find(|pair| pair.key == "service.instance.id");
        let Some(Value::StringValue(node)) = instance.unwrap().value.unwrap().value else {
            panic!("the instance is not a string");
        };
        for span in of_node.scope_spans.into_iter().flat_map(|scope| scope.spans) {
            let start = span.start_time_unix_nano;
            let end = span.end_time_unix_nano;
            let age_s = UNIX_EPOCH.elapsed().unwrap().as_secs().abs_diff(end / 1_000_000_000);
            assert!(start <= end && age_s < 600, "{span:?}");
            spans.push(Received {
                trace_id: u128::from_be_bytes(span.trace_id.try_into().unwrap()),
                id: u64::from_be_bytes(span.span_id.try_into().unwrap()),
                parent: u64::from_be_bytes(span.parent_span_id.try_into().unwrap()),
                name: span.name,
                node: node.parse().unwrap(),
            });
        }
    }
    drop(spans);
    stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
}
