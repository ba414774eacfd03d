//! HTTP watches beside other requests of the same identity, on one HTTP/2 connection.

use bytes::Bytes;
use futures_util::future::join_all;
use h2::RecvStream;
use h2::client::SendRequest;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{command, redis, start};
use crate::http::wire::Api;
use crate::load::block_on;
use crate::processes::{WAIT_TIMEOUT, wait_until};

const MIB: usize = 1 << 20;

/// An HTTP/2 connection whose window has room for those of all its streams.
struct Session<'a> {
    api: &'a Api,
    sender: SendRequest<Bytes>,
}

impl<'a> Session<'a> {
    async fn connect(api: &'a Api) -> Self {
        let socket = api.connect().unwrap().stream.into_inner();
        socket.set_nonblocking(true).unwrap();
        let socket = tokio::net::TcpStream::from_std(socket).unwrap();
        let handshake = h2::client::Builder::new()
            .initial_connection_window_size(1 << 30)
            .handshake(socket);
        let (sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        Self { api, sender }
    }

    /// Sends a request that must succeed, and returns its unread body.
    async fn send(&self, method: &str, path: &str, body: Bytes) -> RecvStream {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("http://localhost{path}&timeout=60s"))
            .header("authorization", format!("Bearer {}", self.api.token));
        let mut sender = self.sender.clone().ready().await.unwrap();
        let (response, mut upload) = sender.send_request(request.body(()).unwrap(), body.is_empty()).unwrap();
        if !body.is_empty() {
            upload.send_data(body, true).unwrap();
        }
        let response = timeout(WAIT_TIMEOUT, response).await.expect(path).unwrap();
        assert_eq!(response.status(), 200, "{method} {path}");
        response.into_body()
    }

    async fn watch(&self, key: &str) -> RecvStream {
        self.send("GET", &format!("/v1/watch?key={key}"), Bytes::new()).await
    }

    /// Writes a value of `len` bytes, and reads it back.
    async fn round_trip(&self, key: &str, len: usize) {
        let path = format!("/v1/kv?key={key}");
        let value = "x".repeat(len);
        read_until(&mut self.send("PUT", &path, value.clone().into()).await, "}").await;
        read_until(&mut self.send("GET", &path, Bytes::new()).await, &value).await;
    }
}

async fn read_until(body: &mut RecvStream, wanted: &str) {
    let mut text = String::new();
    while !text.contains(wanted) {
        let bytes = timeout(WAIT_TIMEOUT, body.data()).await.unwrap().unwrap().unwrap();
        body.flow_control().release_capacity(bytes.len()).unwrap();
        text += str::from_utf8(&bytes).unwrap();
    }
}

#[test]
fn hundreds_of_watches_leave_their_connection_free_for_requests() {
    let cluster = start("1", &[]);
    let api = Api::of(&cluster, 1);
    block_on(async {
        let session = Session::connect(&api).await;
        let mut watches = join_all((0..300).map(|_| session.watch("watched"))).await;
        // More requests than run at once, with more bytes than the connection's window.
        join_all((0..300).map(|_| session.round_trip("other", 20 << 10))).await;
        session.round_trip("watched", 1).await;
        for watch in &mut watches {
            read_until(watch, r#""event":"put""#).await;
        }
    });
}

#[test]
fn unread_watches_leave_their_identity_room_for_bodies() {
    let cluster = start("1", &[("http", "buffer = '8MiB'\nio_timeout = '10m'")]);
    let api = Api::of(&cluster, 1);
    block_on(async {
        let session = Session::connect(&api).await;
        let mut unread = Vec::new();
        for key in (0..24).map(|number| number.to_string()) {
            unread.push(session.watch(&key).await);
            session.round_trip(&key, MIB / 2).await;
        }
        wait_until("the watches to hold their part of the buffer, and no more", || {
            (3.0..=4.0).contains(&(api.metric("generation_http_buffered_bytes") / f64::from(1 << 20)))
        });
        // Nothing was lost meanwhile.
        join_all(unread.iter_mut().map(|watch| read_until(watch, "x\"}"))).await;
    });
}

#[test]
fn an_unread_watch_is_reset_and_its_connection_goes_on() {
    let cluster = start("1", &[("http", "io_timeout = '3s'")]);
    let api = Api::of(&cluster, 1);
    api.send("PUT /v1/kv/long", &[], &vec![b'x'; MIB]).ok();
    block_on(async {
        let session = Session::connect(&api).await;
        let mut read = session.watch("short").await;
        let mut unread = session.watch("long&entries=true").await;
        // The stream's window stays closed, because no capacity is released.
        let reset = loop {
            if let Err(error) = timeout(WAIT_TIMEOUT, unread.data()).await.unwrap().unwrap() {
                break error;
            }
        };
        assert_eq!(reset.reason(), Some(h2::Reason::CANCEL), "{reset}");
        session.round_trip("short", 1).await;
        read_until(&mut read, r#""event":"put""#).await;
        wait_until("its memory", || api.metric("generation_http_buffered_bytes") < 1.0);
    });
}

#[test]
fn a_key_that_becomes_a_collection_is_deleted_without_an_expiry() {
    let cluster = start("1", &[]);
    let api = Api::of(&cluster, 1);
    let mut watch = api.stream("GET /v1/watch?key=list", &[]);
    let (_, token) = watch.event();
    command::<()>(&mut redis(&cluster, &api).unwrap(), &["LPUSH", "list", "a"]).unwrap();
    let lines: Vec<Value> = crate::backups::json(&cluster, &format!("kv watch list --key --limit 1 --from {token}"));
    for event in [&watch.event().0, &lines[1]] {
        assert_eq!(
            json!([event["event"], event["value"], event["expires_at_ms"]]),
            json!(["delete", "", null])
        );
    }
}
